use super::*;
use proptest::prelude::*;

fn web() -> Subject {
    Subject::Instance("web".to_owned())
}

fn command(words: &[&str]) -> ScriptCommand {
    ScriptCommand { argv: words.iter().map(|word| (*word).to_owned()).collect(), user: None }
}

fn general() -> NotifyConfig {
    let fifo = FifoConfig { path: "/run/fifo".into(), user: None, topic: None, script: None };
    NotifyConfig { fifos: vec![fifo], ..NotifyConfig::default() }
}

fn notifier(notify: InstanceNotify) -> Notifier {
    Notifier::new("lb1", &general(), [(web(), notify)])
}

fn all() -> InstanceNotify {
    let scripts = [
        (NotifyTrigger::Master, command(&["/m", "a b"])),
        (NotifyTrigger::Backup, command(&["/b"])),
        (NotifyTrigger::Stop, command(&["/s"])),
        (NotifyTrigger::MasterRxLowerPri, command(&["/l"])),
        (NotifyTrigger::Any, command(&["/any", "x"])),
    ];
    InstanceNotify { scripts: scripts.into(), ..InstanceNotify::default() }
}

fn notice(what: EventKind, token: Option<u64>) -> Event {
    Event::Notice(Notification { subject: web(), kind: what, priority: 150, token })
}

/// The words of what is run.
fn runs(actions: &[Action]) -> Vec<String> {
    let run = |action: &Action| match action {
        Action::Run(_, run) => Some(run.command.argv.join(" ")),
        Action::Write(..) | Action::Mail(_) | Action::GivenUp(..) => None,
    };
    actions.iter().filter_map(run).collect()
}

fn lines(actions: &[Action]) -> String {
    let line = |action: &Action| match action {
        Action::Write(_, line, _) => Some(line.clone()),
        Action::Run(..) | Action::Mail(_) | Action::GivenUp(..) => None,
    };
    actions.iter().filter_map(line).collect()
}

#[test]
fn scripts_get_keepaliveds_arguments_one_after_the_other_with_the_token() {
    let mut notifier = notifier(all());
    let begun = notifier.handle(notice(EventKind::Master, Some(7)));
    assert_eq!(runs(&begun), ["/m a b"]);
    assert_eq!(lines(&begun), "INSTANCE \"web\" MASTER 150\n");
    let lease = Some(RequiredLease { object: web(), token: Some(7) });
    let run = Run { command: command(&["/m", "a b"]), token: Some(7), lease };
    assert!(begun.contains(&Action::Run(Queue::Vip(web()), run)));
    // What follows waits.
    let more = notifier.handle(notice(EventKind::Backup, Some(7)));
    assert_eq!(runs(&more), [""; 0]);
    assert_eq!(lines(&more), "INSTANCE \"web\" BACKUP 150\n");
    for next in ["/any x INSTANCE web MASTER 150", "/b", "/any x INSTANCE web BACKUP 150"] {
        assert!(!notifier.is_done());
        assert_eq!(runs(&notifier.handle(Event::Ended(Queue::Vip(web())))), [next]);
    }
    assert_eq!(runs(&notifier.handle(Event::Ended(Queue::Vip(web())))), [""; 0]);
    assert!(notifier.is_done());
}

#[test]
fn what_is_no_state_is_told_to_whom_it_concerns() {
    let mut quiet = notifier(all());
    let lower = quiet.handle(notice(EventKind::MasterRxLowerPri, None));
    assert_eq!(lines(&lower), "INSTANCE \"web\" MASTER_RX_LOWER_PRI 150\n");
    assert_eq!(runs(&lower), ["/l"]);
    assert_eq!(quiet.handle(notice(EventKind::BackupPriority, None)), []);
    let mut curious = notifier(InstanceNotify { priority_changes: true, ..all() });
    assert_eq!(lines(&curious.handle(notice(EventKind::MasterPriority, None))), "INSTANCE \"web\" MASTER_PRIORITY 150\n");
}

#[test]
fn a_stop_is_told_of_what_was_ever_told() {
    let other = Subject::Instance("other".to_owned());
    let mut notifier = Notifier::new("lb1", &general(), [(web(), all()), (other, all())]);
    notifier.handle(notice(EventKind::Master, Some(7)));
    let stop = notifier.handle(Event::Stopped);
    assert_eq!(lines(&stop), "INSTANCE \"web\" STOP 150\n");
    for next in ["/any x INSTANCE web MASTER 150", "/s", "/any x INSTANCE web STOP 150"] {
        let actions = notifier.handle(Event::Ended(Queue::Vip(web())));
        assert_eq!(runs(&actions), [next]);
    }
}

#[test]
fn a_reload_changes_what_is_told_from_then_on() {
    let mut notifier = notifier(all());
    notifier.handle(notice(EventKind::Master, None));
    let scripts = [(NotifyTrigger::Fault, command(&["/new"]))];
    let other = Subject::Instance("other".to_owned());
    notifier.adopt(&general(), [(other.clone(), InstanceNotify { scripts: scripts.into(), ..InstanceNotify::default() })]);
    let theirs = Notification { subject: other, kind: EventKind::Fault, priority: 1, token: None };
    assert_eq!(runs(&notifier.handle(Event::Notice(theirs))), ["/new"]);
    // The one that leaves is told of until it has left, and that once.
    assert_eq!(lines(&notifier.handle(notice(EventKind::Fault, None))), "INSTANCE \"web\" FAULT 150\n");
    assert_eq!(lines(&notifier.handle(Event::Stopped)), "INSTANCE \"other\" STOP 1\n");
}

#[test]
fn mails_have_keepaliveds_subjects() {
    let mail = MailConfig { faults: false, ..MailConfig::new(vec!["root@localhost".to_owned()]) };
    let general = NotifyConfig { mail: Some(mail), ..NotifyConfig::default() };
    let mut notifier = Notifier::new("lb1", &general, [(web(), InstanceNotify { mail: true, ..InstanceNotify::default() })]);
    let subjects = |actions: Vec<Action>| {
        let subject = |action: Action| match action {
            Action::Mail(message) => Some(message.subject),
            Action::Run(..) | Action::Write(..) | Action::GivenUp(..) => None,
        };
        actions.into_iter().filter_map(subject).collect::<Vec<_>>()
    };
    assert_eq!(
        subjects(notifier.handle(notice(EventKind::Master, None))),
        ["[lb1] VRRP Instance web - Entering MASTER state"]
    );
    assert_eq!(subjects(notifier.handle(notice(EventKind::Fault, None))), [""; 0]);
    assert_eq!(subjects(notifier.handle(notice(EventKind::Master, None))), [""; 0], "the last mail said so");
    assert_eq!(subjects(notifier.handle(Event::Stopped)), ["[lb1] VRRP Instance web - Stopping"]);
}

#[test]
fn behind_a_script_that_hangs_the_latest_wait_and_others_do_not() {
    let other = Subject::Instance("other".to_owned());
    let mut notifier = Notifier::new("lb1", &general(), [(web(), all()), (other.clone(), all())]);
    let mut given_up = 0;
    for _ in 0..100 {
        for what in [EventKind::Master, EventKind::Backup] {
            let actions = notifier.handle(notice(what, None));
            given_up += actions.iter().filter(|action| matches!(action, Action::GivenUp(..))).count();
        }
    }
    assert_eq!(given_up, 400 - 1 - LONGEST);
    let theirs = Notification { subject: other, kind: EventKind::Master, priority: 1, token: None };
    assert_eq!(runs(&notifier.handle(Event::Notice(theirs))), ["/m a b"]);
    let mut last = Vec::new();
    while notifier.queues.get(&Queue::Vip(web())).is_some_and(|waiting| !waiting.is_empty()) {
        last = runs(&notifier.handle(Event::Ended(Queue::Vip(web()))));
    }
    assert_eq!(last, ["/any x INSTANCE web BACKUP 150"], "the latest state is told in the end");
}

proptest! {
    #![proptest_config(crate::testing::proptest_config())]

    /// For one group at most one script runs, and those that run are in the order of the notices.
    #[test]
    fn in_order_and_never_two(events in proptest::collection::vec(proptest::option::of(0u64..1000), 1..200)) {
        let mut notifier = notifier(all());
        let (mut running, mut last, mut told) = (0, None, 0);
        for event in events {
            let actions = match event {
                Some(_) => {
                    told += 1;
                    notifier.handle(notice(EventKind::Master, Some(told)))
                }
                None if running == 0 => continue,
                None => {
                    running -= 1;
                    notifier.handle(Event::Ended(Queue::Vip(web())))
                }
            };
            for action in actions {
                if let Action::Run(_, run) = action {
                    running += 1;
                    prop_assert!(running == 1 && run.token >= last);
                    last = run.token;
                }
            }
        }
    }
}

#[test]
fn what_is_told_of_services_is_in_keepaliveds_words() {
    let fifo = |path: &str, about| FifoConfig { path: path.into(), user: None, topic: about, script: None };
    let fifos = vec![fifo("/run/vips", Some(FifoTopic::Vips)), fifo("/run/services", Some(FifoTopic::Services))];
    let mail = Some(MailConfig { name: Some("LVS_1".to_owned()), ..MailConfig::new(vec!["noc".to_owned()]) });
    let mut notifier = Notifier::new("lb1", &NotifyConfig { fifos, mail, ..NotifyConfig::default() }, []);
    let change = |server: Option<&str>, up, words: &[&str]| {
        let script = (!words.is_empty()).then(|| command(words));
        let (service, server) = ("[10.0.0.1]:tcp:80".to_owned(), server.map(str::to_owned));
        Event::Change(ServiceChange { service, server, up, script, mail: Some("why".to_owned()) })
    };
    let mailed = |actions: &[Action]| {
        let mail = |action: &Action| match action {
            Action::Mail(mail) => Some(format!("{}: {}", mail.subject, mail.body)),
            Action::Run(..) | Action::Write(..) | Action::GivenUp(..) => None,
        };
        actions.iter().find_map(mail).unwrap_or_default()
    };
    let server = notifier.handle(change(Some("[10.0.1.1]:tcp:8080"), false, &["/down"]));
    assert!(server.contains(&Action::Write(
        FifoTopic::Services,
        "RS [10.0.1.1]:tcp:8080 [10.0.0.1]:tcp:80 DOWN\n".to_owned(),
        None
    )));
    assert_eq!(
        mailed(&server),
        "[LVS_1] Realserver [10.0.1.1]:tcp:8080 of virtual server [10.0.0.1]:tcp:80 - DOWN: => why <="
    );
    assert_eq!(runs(&server), ["/down"]);
    let service = notifier.handle(change(None, true, &[]));
    assert_eq!(lines(&service), "VS [10.0.0.1]:tcp:80 UP\n");
    assert_eq!(mailed(&service), "[LVS_1] Virtualserver [10.0.0.1]:tcp:80 - UP: => why <=");
    // One server's scripts wait for each other, and another's do not.
    assert_eq!(runs(&notifier.handle(change(Some("[10.0.1.1]:tcp:8080"), true, &["/up"]))), [""; 0]);
    assert_eq!(runs(&notifier.handle(change(Some("[10.0.1.2]:tcp:8080"), true, &["/other"]))), ["/other"]);
    let queue = |server: &str| Queue::Service("[10.0.0.1]:tcp:80".to_owned(), Some(server.to_owned()));
    assert_eq!(runs(&notifier.handle(Event::Ended(queue("[10.0.1.1]:tcp:8080")))), ["/up"]);
    assert!(!notifier.is_done());
    notifier.handle(Event::Ended(queue("[10.0.1.1]:tcp:8080")));
    notifier.handle(Event::Ended(queue("[10.0.1.2]:tcp:8080")));
    assert!(notifier.is_done());
}

#[test]
fn one_that_is_removed_is_deleted_where_a_script_waits_for_it_and_in_fault_elsewhere() {
    let mut notify = all();
    notify.scripts.insert(NotifyTrigger::Fault, command(&["/fault"]));
    let mut plain = notifier(notify);
    let actions = plain.handle(notice(EventKind::Deleted, None));
    assert_eq!(
        (lines(&actions).as_str(), runs(&actions)),
        ("INSTANCE \"web\" FAULT 150\n", vec!["/any x INSTANCE web FAULT 150".to_owned()])
    );
    assert_eq!(plain.handle(notice(EventKind::Deleted, None)), [], "it was in FAULT already");
    let mut notify = all();
    notify.scripts.insert(NotifyTrigger::Deleted, command(&["/gone"]));
    let actions = notifier(notify).handle(notice(EventKind::Deleted, None));
    assert_eq!(lines(&actions), "INSTANCE \"web\" DELETED 150\n");
    assert_eq!(runs(&actions), ["/gone"]);
}

#[test]
fn a_reload_writes_the_states_again_where_it_is_to() {
    for (again, written) in [(false, ""), (true, "INSTANCE \"web\" MASTER 140\n")] {
        let general = NotifyConfig { fifo_on_reload: again, ..general() };
        let mut notifier = Notifier::new("lb1", &general, [(web(), all())]);
        notifier.handle(notice(EventKind::Master, None));
        // No state, but the priority counts.
        let Event::Notice(told) = notice(EventKind::MasterPriority, None) else { unreachable!("it is one") };
        notifier.handle(Event::Notice(Notification { priority: 140, ..told }));
        notifier.adopt(&general, [(web(), all()), (Subject::Instance("new".to_owned()), all())]);
        assert_eq!(lines(&notifier.again()), written);
    }
}
