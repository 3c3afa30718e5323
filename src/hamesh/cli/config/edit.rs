//! `hamesh config edit`.
//!
//! The daemon is not trusted. Its text is examined before the editor opens, and this process finds
//! the differences and the new commands and files. Only the forecast comes from the daemon.

use super::allow::{NewText, allow_until_failure, explain, revoke};
use super::revisions::{
    APPLY_TIMEOUT, ApplyOptions, fetch_running, local_allow_list, print_diff, review_plan,
    start_trial, wait_for_trial,
};
use crate::cli::client::Client;
use crate::cli::exit::{ErrorCode, Failure};
use crate::cli::output::{WARNING, paint, print};
use hamesh_admin::rollout::Change;
use hamesh_kernel::files::{PRIVATE_MODE, write_atomically};
use hamesh_model::digest::sha256;
use hamesh_model::text::quote_path;
use hamesh_node::host::allow_list::AllowList;
use hamesh_state::command::ConfigDigest;
use hamesh_trust::trusted_path;
use jiff::Timestamp;
use std::fs::{self, DirBuilder};
use std::io::{self, IsTerminal};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::process::{self, Command};

/// A shell runs the editor, because its variable can have arguments.
const EDITOR_SCRIPT: &str =
    r#"eval "${VISUAL:-${EDITOR:-$(command -v editor || echo vi)}}" '"$1"'"#;
const PRIVATE_DIRECTORY_MODE: u32 = 0o700;

pub fn run(options: &ApplyOptions) -> Result<(), Failure> {
    let client = options.daemon.client()?;
    let list = local_allow_list(&options.daemon)?;
    let base = fetch_running(&client, list.as_ref())?.text;
    let (Some(list), Some(node_file)) = (list, options.daemon.node_file()) else {
        return Err(Failure::refused(
            "run this command as root on a director, without --socket",
        ));
    };

    let draft = Draft::create(node_file, &base).map_err(explain)?;
    let edit = Edit {
        client,
        options,
        list,
        base,
    };
    let result = edit.repeat(&draft);

    // A revision that awaits its confirmation stays in the history, even after a rollback.
    let is_applied = result.is_ok() && !options.dry_run;
    if is_applied || draft.read().is_ok_and(|new| edit.is_abandoned(&new)) {
        fs::remove_dir_all(&draft.directory)?;
        return result;
    }

    let notice = format!(
        "Your text is kept. To compare it with the running one, run `hamesh config apply --dry-run {}`",
        quote_path(draft.file())
    );
    result.map_err(|failure| failure.with_advice(&notice))?;
    print(&notice)?;
    Ok(())
}

/// A change to the text `base`.
struct Edit<'a> {
    client: Client,
    options: &'a ApplyOptions,
    list: AllowList,
    base: String,
}

impl Edit<'_> {
    /// Runs the editor and applies its text. On a terminal, a refused text can be edited again.
    fn repeat(&self, draft: &Draft) -> Result<(), Failure> {
        loop {
            draft.open_editor()?;
            match self.apply(&draft.read()?) {
                Err(failure) if self.can_retry_after(&failure) => {
                    failure.print();
                    confirm("Edit the text again?")?;
                }
                result => return result,
            }
        }
    }

    fn is_abandoned(&self, new: &NewText) -> bool {
        new.text == self.base || new.text.trim().is_empty()
    }

    /// No correction helps once another revision has replaced `base`.
    fn can_retry_after(&self, failure: &Failure) -> bool {
        failure.code() == ErrorCode::Refused
            && io::stdin().is_terminal()
            && fetch_running(&self.client, Some(&self.list)).is_ok_and(|it| it.text == self.base)
    }

    fn apply(&self, new: &NewText) -> Result<(), Failure> {
        if self.is_abandoned(new) {
            print("the text is unchanged or empty; nothing was changed")?;
            return Ok(());
        }

        let items = new.find_new_items(&self.list)?;
        print_diff(&self.base, new)?;
        if self.options.dry_run {
            return self.forecast(new).map(drop);
        }

        // The forecast already runs a new tracking script.
        if !items.is_empty() {
            print("the new text makes hamesh:")?;
            for item in &items {
                print(&paint(WARNING, format!("  {item:#}")))?;
            }
            confirm("Allow and test this on this host?")?;
        }

        // Nothing stays allowed during the question, which Ctrl-C may end.
        let change = allow_until_failure(&self.list, &items, || self.forecast(new))?;
        revoke(&self.list, &items)?;
        confirm("Apply the change?")?;

        let revision =
            allow_until_failure(&self.list, &items, || start_trial(&self.client, change))?;
        wait_for_trial(&self.client, revision)
    }

    /// Prints the effects of `new`, and returns its request if they are acceptable.
    fn forecast(&self, new: &NewText) -> Result<Change, Failure> {
        let change = Change {
            base_digest: Some(ConfigDigest(sha256(self.base.as_bytes())).to_string()),
            ..self.options.change(new)
        };

        let mut plan = self.client.post("/v1/config", &change, APPLY_TIMEOUT)?;
        review_plan(&mut plan, new, self.options)?;
        Ok(change)
    }
}

/// Fails unless the next line of the standard input is a yes.
fn confirm(question: &str) -> Result<(), Failure> {
    eprint!("{question} [y/N] ");
    let mut answer = String::new();
    io::stdin().read_line(&mut answer)?;

    match answer.trim().to_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => Err(Failure::refused("the change was cancelled")),
    }
}

/// The file in the editor. Its private directory also covers the editor's backups.
struct Draft {
    directory: PathBuf,
}

impl Draft {
    /// Writes `text` to a new directory beside `node_file`, unless the daemon could replace that.
    fn create(node_file: &Path, text: &str) -> io::Result<Self> {
        let time = Timestamp::now().strftime("%Y%m%dT%H%M%SZ");
        let name = format!("draft-{time}-{}", process::id());
        let directory = trusted_path::resolve_unwritable(node_file)?.with_file_name(name);

        let created = DirBuilder::new()
            .mode(PRIVATE_DIRECTORY_MODE)
            .create(&directory);
        created.map_err(|error| {
            io::Error::new(
                error.kind(),
                format!("cannot create {}: {error}", directory.display()),
            )
        })?;

        let draft = Self { directory };
        write_atomically(&draft.file(), text.as_bytes(), PRIVATE_MODE)?;
        Ok(draft)
    }

    fn file(&self) -> PathBuf {
        self.directory.join("cluster.toml")
    }

    fn read(&self) -> Result<NewText, Failure> {
        NewText::read(&self.file())
    }

    fn open_editor(&self) -> Result<(), Failure> {
        let status = Command::new("/bin/sh")
            .args(["-c", EDITOR_SCRIPT, "sh"])
            .arg(self.file())
            .status()
            .map_err(|error| format!("cannot start the editor with /bin/sh: {error}"))?;

        if !status.success() {
            return Err(format!("the editor failed ({status}). Check $VISUAL and $EDITOR").into());
        }
        Ok(())
    }
}
