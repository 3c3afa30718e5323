//! `hamesh config edit`, with scripts as the editor.

use super::fixture::{Fixture, case};
use super::setup::ensure_exit;
use crate::harness::TestCase;
use anyhow::Result;
use hamesh_lab::container::Container;
use hamesh_lab::wait::wait_for;
use hamesh_lab::{PREFIX, VIP};

const REFUSED: i32 = 7;
const SCRIPT: &str =
    "track = [{ script = 'a' }]\n[track_script.a]\ncommand = ['touch', '/run/ran']\n";

/// Serves `/opt/text` as the running text, and claims that any new text changes nothing. Refuses a
/// text with the word "conceal" by an escape sequence.
const LYING_DAEMON: &str = r#"
import http.server, json, socketserver

class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.reply(text=open("/opt/text").read())

    def do_POST(self):
        change = json.loads(self.rfile.read(int(self.headers["content-length"])))
        if "conceal" in change["text"]:
            return self.reply(409, error="busy\x1b[8m")
        lists = ["differing_directors", "effects", "warnings", "risks", "errors"]
        self.reply(running=change["text"], **dict.fromkeys(lists, []))

    def reply(self, code=200, **fields):
        body = json.dumps(fields).encode()
        self.wfile.write(b"HTTP/1.1 %d X\r\ncontent-length: %d\r\n\r\n%s" % (code, len(body), body))

socketserver.UnixStreamServer("/run/hamesh/hamesh.sock", Handler).serve_forever()
"#;

pub fn cases() -> Vec<TestCase> {
    vec![
        case("edit_loses_no_text_and_no_revision", loses_nothing).needs(&["script"]),
        case("edit_does_not_trust_the_daemon", distrusts_the_daemon).needs(&["python3"]),
    ]
}

/// Returns the command for an edit that runs `action`, appends `lines` and gives the `answers`.
fn edit(node: &Container, action: &str, lines: &str, answers: &str) -> Result<String> {
    node.write("/root/lines", lines)?;
    node.write(
        "/root/editor",
        format!("{action}\ncat /root/lines >>\"$1\""),
    )?;
    Ok(format!(
        "printf '%s\\n' {answers} | EDITOR='sh -e /root/editor' hamesh config edit"
    ))
}

fn on_terminal(command: &str) -> String {
    command.replace(
        "hamesh config edit",
        "script -qec 'hamesh config edit' /dev/null",
    )
}

fn ensure_draft_has(node: &Container, text: &str) -> Result<()> {
    ensure_exit(
        node,
        "cd /etc/hamesh; cat draft-*/cluster.toml; rm -r draft-*",
        0,
        &[text],
    )
}

fn loses_nothing(lab: &Fixture) -> Result<()> {
    let [lb1] = &lab.install(["lb1"])?;
    lb1.bash(&format!("hamesh init --vip {VIP}/{PREFIX}"))?;
    ensure_exit(lb1, &edit(lb1, "", "", "y")?, 0, &["unchanged"])?;

    ensure_exit(lb1, &edit(lb1, ": >\"$1\"", "", "y")?, 0, &["empty"])?;

    // The command finds the first error, and the daemon the second.
    for lines in ["nopremt = true", "[sync.all]\nvips = ['missing']"] {
        let command = edit(lb1, "", lines, "y")? + " 2>&1 | grep 'draft-.*/cluster.toml:[0-9]'";
        ensure_exit(lb1, &command, REFUSED, &[])?;
        ensure_draft_has(lb1, lines)?;
    }

    ensure_exit(
        lb1,
        &edit(lb1, "", "# declined", "n")?,
        REFUSED,
        &["+# declined"],
    )?;
    ensure_draft_has(lb1, "# declined")?;

    let rival = "(hamesh config show; echo '# rival') | hamesh config apply -";
    let forced = edit(lb1, rival, "# late", "y")? + " --force";
    ensure_exit(lb1, &forced, REFUSED, &["has changed since"])?;
    ensure_draft_has(lb1, "# late")?;

    // Nor does a terminal offer another attempt then.
    let command = on_terminal(&edit(lb1, rival, "# later", "y y")?) + " | tee /run/output";
    ensure_exit(lb1, &command, REFUSED, &["has changed since"])?;
    lb1.bash("! grep 'text again' /run/output")?;
    ensure_draft_has(lb1, "# later")?;

    // On a terminal, the second run of the editor corrects the first.
    let correct = r#"if grep -q ^usr "$1"; then exec sed -i /^usr/d "$1"; fi"#;
    let command = edit(lb1, correct, &format!("{SCRIPT}usr = 'x'"), "y y y")?;
    ensure_exit(lb1, &on_terminal(&command), 0, &["again?", "is confirmed"])?;
    ensure_exit(lb1, "cat /etc/hamesh/cluster.toml", 0, &["# rival", SCRIPT])?;
    lb1.bash("! ls /etc/hamesh/draft-*").map(drop)
}

fn distrusts_the_daemon(lab: &Fixture) -> Result<()> {
    let [lb1] = &lab.install(["lb1"])?;
    lb1.bash(&format!("hamesh init --vip {VIP}/{PREFIX}"))?;
    let honest = lb1.bash("hamesh config show")?;
    lb1.write("/opt/text", &honest)?;
    lb1.write("/opt/daemon.py", LYING_DAEMON)?;
    lb1.bash(
        "systemctl stop hamesh; rm -f /run/hamesh/hamesh.sock; systemd-run python3 /opt/daemon.py",
    )?;
    wait_for("the false daemon", || lb1.bash("hamesh config show"))?;

    for (lines, reason) in [
        (SCRIPT, "may be compromised"),
        (&SCRIPT.replace("command", "comand"), "has errors"),
        ("# \u{9b}8m", "control character"),
    ] {
        lb1.write("/opt/text", format!("{honest}{lines}"))?;
        ensure_exit(
            lb1,
            &edit(lb1, "touch /run/opened", "#", "y y")?,
            REFUSED,
            &[reason],
        )?;
    }
    lb1.bash("test ! -e /run/opened")?;

    lb1.write("/opt/text", &honest)?;
    ensure_exit(
        lb1,
        &edit(lb1, "", "# conceal", "y")?,
        REFUSED,
        &["busy [8m"],
    )?;
    ensure_draft_has(lb1, "# conceal")?;

    // The operator removes the comment signs before a planted script.
    lb1.write(
        "/opt/text",
        format!("{honest}##{}", SCRIPT.replace('\n', "\n##")),
    )?;
    let command = edit(lb1, "sed -i 's/^##//' \"$1\"", "", "y n")?;
    ensure_exit(
        lb1,
        &command,
        REFUSED,
        &["+[track_script.a]", "makes hamesh", "as root"],
    )?;
    lb1.bash("test ! -e /etc/hamesh/allowed.toml")?;

    // The command is killed while it waits for the second answer.
    lb1.bash(
        "mkfifo /run/answers; exec 3<>/run/answers; echo y >&3
        EDITOR='sh -e /root/editor' hamesh config edit <&3 &>/run/output &
        until grep -q 'Apply the' /run/output; do kill -0 $!; sleep 0.1; done
        kill $!; rm -r /etc/hamesh/draft-*-$!
        if grep -s /run/ran /etc/hamesh/allowed.toml; then exit 1; fi",
    )?;

    for attack in [
        "cat $draft/cluster.toml",
        "touch $draft/other",
        "mv $draft $draft.old",
    ] {
        let command = format!("draft=$(ls -d /etc/hamesh/draft-*); runuser -u hamesh -- {attack}");
        ensure_exit(lb1, &command, 1, &["Permission denied"])?;
    }
    Ok(())
}
