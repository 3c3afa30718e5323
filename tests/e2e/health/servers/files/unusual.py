"""Unusual HTTP, SMTP, DNS and UDP servers."""

import contextlib
import itertools
import socket
import ssl
import threading
import time

# A script is a sequence of steps: bytes to send, seconds to pause, READ or STALL. The server then closes.
READ = "read a line"
STALL = "wait until the client closes"
# Shorter than the checks' connect_timeout. Three pauses are longer.
PAUSE = 2

OK = b"HTTP/1.1 200 OK\r\n"
PAGE = b"all is well\n"
END = b"Content-Length: 12\r\n\r\n" + PAGE
CHUNKED = b"Transfer-Encoding: chunked\r\n\r\n"

HTTP = {
    "/date": [OK + b"Sat Jan  2 20:56:01 UTC 2027\r\n" + END],
    "/space-before-colon": [OK + b"Server : script\r\n" + END],
    "/indented-first-header": [OK + b" Server: script\r\n" + END],
    "/latin-1": [OK + b"Server: caf\xe9\r\n" + END],
    "/line-feeds": [(OK + END).replace(b"\r", b"")],
    "/no-reason": [b"HTTP/1.1 200\r\n" + END],
    "/two-spaces": [b"HTTP/1.1  200  OK\r\n" + END],
    "/no-status": [PAGE],
    "/only-status": [OK],
    "/early-hints": [b"HTTP/1.1 103 Early Hints\r\n\r\n" + OK + END],
    "/150-headers": [OK + b"Set-Cookie: a=b\r\n" * 150 + END],
    "/90k-header": [OK + b"Set-Cookie: a=" + b"b" * 90_000 + b"\r\n" + END],
    "/no-length": [OK + b"\r\n" + PAGE],
    "/length-too-large": [OK + b"Content-Length: 40\r\n\r\n" + PAGE],
    "/length-too-small": [OK + b"Content-Length: 3\r\n\r\n" + PAGE],
    "/length-empty": [OK + b"Content-Length: \r\n\r\n" + PAGE],
    "/two-lengths": [OK + b"Content-Length: 11\r\n" + END],
    "/no-last-chunk": [OK + CHUNKED + b"c\r\n" + PAGE + b"\r\n"],
    "/not-chunked": [OK + CHUNKED + b"healthy\n"],
    "/stays-open": [OK + END, STALL],
    "/silent": [STALL],
    "/stalled": [OK + b"Content-Length: 12\r\n\r\n", STALL],
    "/stalled-midway": [OK + b"Content-Length: 40\r\n\r\n", 0.5, PAGE, STALL],
    "/slow": [OK + b"\r\n", PAUSE, b"all ", PAUSE, b"is ", PAUSE, b"well\n"],
    "/slow-header": [PAUSE, OK, PAUSE, b"Server: script\r\n", PAUSE, END],
    "/very-slow": [OK + b"\r\n", *[1, b"."] * 25, PAGE],
}

GREETING = b"220 mail.example.org\r\n"
HELLO = b"250 hello\r\n"
BYE = b"221 bye\r\n"

TCP = {
    # clustercheck under xinetd replies at once. Without a read, its exit resets the connection.
    7081: [OK + END, 0.1],
    7082: [OK + END, READ],
    7083: [b"HTTP/1.1 503 Service Unavailable\r\n" + END, READ],
    7020: [],
    7021: [b"554 no service\r\n", STALL],
    7022: [b"220-mail.example.org\r\n", 1, GREETING, READ, HELLO, READ, BYE],
    7023: [GREETING, READ, b"250-first line\r\n" + HELLO, READ, BYE],
    7024: [PAUSE, GREETING, READ, PAUSE, HELLO, READ, PAUSE, BYE],
    7025: [GREETING, READ, HELLO, READ, b"250 ok\r\n"],
    7026: [GREETING, READ, HELLO, READ, b"goodbye\r\n"],
    7027: [GREETING, READ, HELLO, READ],
    7028: [GREETING, READ],
    7029: [READ, GREETING, READ, HELLO, READ, BYE],
    7030: [b"220 mail\n", READ, b"250 hello\n", READ, b"221 bye\n"],
}

# The datagrams that answer a request.
UDP = {
    7000: lambda request: [request],
    7001: lambda request: [],
    7002: lambda request: [b""],
    7003: lambda request: [bytes(300)],
    7050: lambda query: [dns_header(query)],
    7051: lambda query: [change_id(dns_header(query))],
    7052: lambda query: [change_id(dns_header(query)), dns_header(query)],
    7053: lambda query: [dns_header(query) + bytes(1200)],
}


def dns_header(query):
    return query[:2] + b"\x81\x80" + bytes(8)


def change_id(message):
    return bytes([message[0] ^ 1]) + message[1:]


def read_http_script(reader):
    lines = list(itertools.takewhile(bytes.strip, reader))
    if not lines:
        return []

    path = lines[0].split()[1].decode()
    if path == "/endless":
        return itertools.chain([OK + b"\r\n"], itertools.cycle([PAGE, 0.2]))
    if path == "/title-case":
        has_host = any(line.startswith(b"Host: ") for line in lines)
        return [(OK if has_host else b"HTTP/1.1 400 Bad Request\r\n") + END]
    return HTTP[path]


def run_script(connection, script):
    with contextlib.suppress(OSError), connection, connection.makefile("rb") as reader:
        for step in read_http_script(reader) if script is HTTP else script:
            if step is READ:
                reader.readline()
            elif step is STALL:
                reader.read()
            elif isinstance(step, bytes):
                connection.sendall(step)
            else:
                time.sleep(step)


def serve_tcp(listener, script):
    while True:
        with contextlib.suppress(OSError):
            spawn(run_script, listener.accept()[0], script)


def serve_udp(server, answer):
    while True:
        request, client = server.recvfrom(2048)
        for datagram in answer(request):
            server.sendto(datagram, client)


def spawn(function, *arguments):
    threading.Thread(target=function, args=arguments).start()


for port, answer in UDP.items():
    server = socket.socket(type=socket.SOCK_DGRAM)
    server.bind(("", port))
    spawn(serve_udp, server, answer)
for port, script in TCP.items():
    spawn(serve_tcp, socket.create_server(("", port)), script)

# Python closes a TLS connection without close_notify.
tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
tls.load_cert_chain("p256.pem")
listener = tls.wrap_socket(socket.create_server(("", 7443)), server_side=True, do_handshake_on_connect=False)
spawn(serve_tcp, listener, HTTP)
serve_tcp(socket.create_server(("", 7080)), HTTP)
