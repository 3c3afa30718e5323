//! The tracks' thread: runs scripts, reads files, watches interfaces and BFD sessions, and tells the lane what follows for each group.

use super::bfd::Board;
use super::core::{Core, lock};
use super::interfaces::turning;
use super::lane::LaneInput;
use crate::bfd::SessionStatus;
use crate::kernel::link::{self, LinkMonitor};
use crate::health::probe::local;
use crate::kernel::process;
use crate::track::debounce::Debounce;
use crate::track::{self, Action, Event};
use hamesh_fencing::clock::LeaseInstant;
use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::fs::File;
use tokio::io::AsyncReadExt;
use tokio::runtime::Builder;
use tokio::sync::mpsc;
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::sleep;

/// What is read of a file at most; a number is shorter.
const LONGEST: u64 = 64;
/// Before interfaces are looked at again when the kernel cannot be heard.
const PAUSE: Duration = Duration::from_secs(1);

/// Starts the thread. Nothing may be tracked yet: a reload changes that.
///
/// # Errors
/// The system gives no thread.
pub(crate) fn start(core: Arc<Core>) -> anyhow::Result<()> {
    let runtime = Builder::new_current_thread().enable_all().build()?;
    std::thread::Builder::new().name("tracks".to_owned()).spawn(move || runtime.block_on(run(core)))?;
    Ok(())
}

async fn run(core: Arc<Core>) {
    let (seen_in, mut seen) = mpsc::channel(64);
    let mut config = core.current.subscribe();
    let mut interfaces = lock(&core.tracks).interfaces();
    let mut watching = begin(&interfaces, &core, &seen_in);
    let mut following = tokio::spawn(follow(core.bfd.clone(), seen_in.clone()));
    let (mut looks, mut runs) = (JoinSet::new(), BTreeMap::new());
    let mut actions = lock(&core.tracks).handle(LeaseInstant::now(), Event::Tick);
    loop {
        for action in actions {
            match action {
                Action::Run(name, script) => {
                    let ran = name.clone();
                    let run = looks.spawn(async move { Event::Ran(ran, process::run(&script).await.map_err(|error| error.to_string())) });
                    // That of another script by this name, before a reload, says nothing of this one.
                    if let Some(before) = runs.insert(name, run) {
                        before.abort();
                    }
                }
                Action::Read(path) => drop(looks.spawn(async move {
                    let number = read(&path).await;
                    Event::Read(path, number)
                })),
                Action::Count(process) => drop(looks.spawn(async move {
                    let count = local::count(&process).await.map_err(|error| error.to_string());
                    Event::Counted(process, count)
                })),
                Action::Tell(group, effect) => {
                    for track in lock(&core.tracks).status(&group) {
                        tracing::info!(%group, ?track, "tracked");
                    }
                    if core.lane.send(LaneInput::Weigh(group, effect)).await.is_err() {
                        return;
                    }
                }
            }
        }
        let now = LeaseInstant::now();
        let pause = lock(&core.tracks).next_deadline().map_or(PAUSE, |deadline| now.wait_time(deadline));
        let event = tokio::select! {
            Some(done) = looks.join_next_with_id(), if !looks.is_empty() => match done {
                Ok((id, Event::Ran(name, _))) if runs.get(&name).is_some_and(|run| run.id() != id) => Event::Tick,
                Ok((_, event)) => event,
                Err(error) if error.is_cancelled() => Event::Tick,
                Err(error) => {
                    tracing::error!(%error, "a look has ended before it saw anything");
                    Event::Tick
                }
            },
            Some(interface) = seen.recv() => interface,
            changed = config.changed() => {
                if changed.is_err() {
                    return;
                }
                let fresh = config.borrow_and_update().clone();
                actions = lock(&core.tracks).adopt(LeaseInstant::now(), &fresh.instances, &fresh.scripts);
                let wanted = lock(&core.tracks).interfaces();
                if wanted != interfaces {
                    watching.abort();
                    watching = begin(&wanted, &core, &seen_in);
                    interfaces = wanted;
                }
                // Whether a session is up is said anew, for those that were not tracked.
                following.abort();
                following = tokio::spawn(follow(core.bfd.clone(), seen_in.clone()));
                continue;
            }
            () = sleep(pause) => Event::Tick,
        };
        actions = lock(&core.tracks).handle(LeaseInstant::now(), event);
    }
}

/// Begins to watch these interfaces.
fn begin(interfaces: &BTreeSet<String>, core: &Core, seen: &mpsc::Sender<Event>) -> JoinHandle<()> {
    let (names, seen) = (interfaces.iter().cloned().collect::<Vec<_>>(), seen.clone());
    let debounce = Debounce::new(&core.config().interface_delays);
    tokio::spawn(async move {
        if !names.is_empty() {
            watch(names, debounce, seen).await;
        }
    })
}

/// A file that is not there has no number, and nothing is wrong with that: who tracks it makes it when it is needed.
async fn read(path: &Path) -> Result<Option<i64>, String> {
    let failed = |error: std::io::Error| format!("cannot be read, counts as 0: {error}");
    let file = match regular(path).await {
        Ok(file) => file,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Some(0)),
        Err(error) => return Err(failed(error)),
    };
    let mut text = Vec::new();
    file.take(LONGEST).read_to_end(&mut text).await.map_err(failed)?;
    // What follows the number is for people, in whatever encoding.
    match String::from_utf8_lossy(&text).trim() {
        "" => Ok(None),
        text => track::parse_file_value(text).map(Some).ok_or_else(|| format!("is not a number, counts as 0: {text:?}")),
    }
}

/// A FIFO would hold up whoever opens it.
async fn regular(path: &Path) -> std::io::Result<File> {
    if !tokio::fs::metadata(path).await?.is_file() {
        return Err(std::io::Error::new(ErrorKind::InvalidInput, "it is not a regular file"));
    }
    // Nor does a terminal become ours, whatever is there by now.
    File::options().read(true).custom_flags(libc::O_NONBLOCK | libc::O_NOCTTY).open(path).await
}

/// Says of each BFD session whether it is up, once that is known, and again after every change.
async fn follow(mut board: Board, tell: mpsc::Sender<Event>) {
    loop {
        let verdict = |session: &SessionStatus| Some(Event::Bfd(session.name.clone(), session.verdict()?));
        let verdicts: Vec<Event> = board.borrow_and_update().iter().filter_map(verdict).collect();
        for event in verdicts {
            if tell.send(event).await.is_err() {
                return;
            }
        }
        if board.changed().await.is_err() {
            return;
        }
    }
}

/// Says of each interface whether it can carry anything, again after every change.
async fn watch(names: Vec<String>, mut debounce: Debounce, tell: mpsc::Sender<Event>) {
    loop {
        if let Err(error) = watch_on(&names, &mut debounce, &tell).await {
            tracing::error!(%error, "tracked interfaces are not watched; trying again");
        }
        if tell.is_closed() {
            return;
        }
        sleep(PAUSE).await;
    }
}

async fn watch_on(names: &[String], debounce: &mut Debounce, tell: &mpsc::Sender<Event>) -> std::io::Result<()> {
    let mut watch = LinkMonitor::start()?;
    let (links, _) = link::connect()?;
    loop {
        for name in names {
            // What could not be asked for is asked for again; until then it is as it was.
            let up = match links.get(name, &[]).await.map_err(std::io::Error::other)? {
                Some(link) => debounce.update(LeaseInstant::now(), name, link.up),
                // One that is not there is down.
                None => {
                    debounce.remove(name);
                    false
                }
            };
            if tell.send(Event::Interface(name.clone(), up)).await.is_err() {
                return Ok(());
            }
        }
        tokio::select! {
            change = watch.next() => if change.is_none() {
                return Err(ErrorKind::BrokenPipe.into());
            },
            () = turning(debounce) => {}
        }
    }
}
