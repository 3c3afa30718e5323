"""Python's http.server, the base of Patroni's API. It logs a traceback if a client resets the connection."""

import time
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer


class Handler(SimpleHTTPRequestHandler):
    def do_GET(self):
        if self.path == "/busy":
            self.send_error(503)
        else:
            super().do_GET()

    def end_headers(self):
        super().end_headers()
        # A client that ignores the body has time to close the connection.
        time.sleep(0.2)


ThreadingHTTPServer(("", 8000), Handler).serve_forever()
