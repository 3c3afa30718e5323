use super::leases::RequiredLease;
use super::notifier::*;
use hamesh_balancer::ServiceChange;
use hamesh_config::{
    FifoConfig, FifoTopic, InstanceNotify, MailConfig, NotifyConfig, NotifyTrigger, ScriptCommand,
};
use hamesh_model::event::{Event, EventKind, Subject};
use proptest::prelude::*;

fn web() -> Subject {
    Subject::Instance("web".to_owned())
}

fn command(argv: &[&str]) -> ScriptCommand {
    ScriptCommand::new(argv.iter().copied())
}

fn fifo_config() -> NotifyConfig {
    let fifo = FifoConfig {
        path: "/run/fifo".into(),
        user: None,
        topic: None,
        script: None,
    };
    NotifyConfig {
        fifos: vec![fifo],
        ..NotifyConfig::default()
    }
}

fn notifier(notify: InstanceNotify) -> Notifier {
    Notifier::new("lb1", &fifo_config(), [(web(), notify)])
}

fn all_scripts() -> InstanceNotify {
    let scripts = [
        (NotifyTrigger::Master, command(&["/m", "a b"])),
        (NotifyTrigger::Backup, command(&["/b"])),
        (NotifyTrigger::Stop, command(&["/s"])),
        (NotifyTrigger::MasterRxLowerPri, command(&["/l"])),
        (NotifyTrigger::Any, command(&["/any", "x"])),
    ];
    InstanceNotify {
        scripts: scripts.into(),
        ..InstanceNotify::default()
    }
}

fn vrrp_event(kind: EventKind, token: Option<u64>) -> Input {
    Input::Vrrp(Event {
        subject: web(),
        kind,
        priority: 150,
        token,
    })
}

/// The command lines of the scripts that `actions` start.
fn runs(actions: &[Action]) -> Vec<String> {
    let run = |action: &Action| match action {
        Action::Run(_, run) => Some(run.command.argv.join(" ")),
        Action::Write(..) | Action::Mail(_) | Action::Dropped(..) => None,
    };
    actions.iter().filter_map(run).collect()
}

fn lines(actions: &[Action]) -> String {
    let line = |action: &Action| match action {
        Action::Write(_, line, _) => Some(line.clone()),
        Action::Run(..) | Action::Mail(_) | Action::Dropped(..) => None,
    };
    actions.iter().filter_map(line).collect()
}

#[test]
fn scripts_run_in_order_with_keepalived_arguments_and_token() {
    let mut notifier = notifier(all_scripts());
    let first = notifier.handle(vrrp_event(EventKind::Master, Some(7)));
    assert_eq!(runs(&first), ["/m a b"]);
    assert_eq!(lines(&first), "INSTANCE \"web\" MASTER 150\n");
    let lease = Some(RequiredLease {
        subject: web(),
        token: Some(7),
    });
    let run = ScriptRun {
        command: command(&["/m", "a b"]),
        token: Some(7),
        lease,
    };
    assert!(first.contains(&Action::Run(QueueId::Vip(web()), run)));
    // Later scripts wait for the running one, but FIFO lines do not.
    let second = notifier.handle(vrrp_event(EventKind::Backup, Some(7)));
    assert_eq!(runs(&second), [""; 0]);
    assert_eq!(lines(&second), "INSTANCE \"web\" BACKUP 150\n");
    for next in [
        "/any x INSTANCE web MASTER 150",
        "/b",
        "/any x INSTANCE web BACKUP 150",
    ] {
        assert!(!notifier.is_idle());
        assert_eq!(
            runs(&notifier.handle(Input::ScriptFinished(QueueId::Vip(web())))),
            [next]
        );
    }
    assert_eq!(
        runs(&notifier.handle(Input::ScriptFinished(QueueId::Vip(web())))),
        [""; 0]
    );
    assert!(notifier.is_idle());
}

#[test]
fn non_transitions_reach_only_their_subscribers() {
    let mut quiet = notifier(all_scripts());
    let lower = quiet.handle(vrrp_event(EventKind::MasterRxLowerPri, None));
    assert_eq!(lines(&lower), "INSTANCE \"web\" MASTER_RX_LOWER_PRI 150\n");
    assert_eq!(runs(&lower), ["/l"]);
    assert_eq!(
        quiet.handle(vrrp_event(EventKind::BackupPriority, None)),
        []
    );
    let mut verbose = notifier(InstanceNotify {
        priority_changes: true,
        ..all_scripts()
    });
    assert_eq!(
        lines(&verbose.handle(vrrp_event(EventKind::MasterPriority, None))),
        "INSTANCE \"web\" MASTER_PRIORITY 150\n"
    );
}

#[test]
fn stop_is_reported_only_for_subjects_with_a_state() {
    let other = Subject::Instance("other".to_owned());
    let mut notifier = Notifier::new(
        "lb1",
        &fifo_config(),
        [(web(), all_scripts()), (other, all_scripts())],
    );
    notifier.handle(vrrp_event(EventKind::Master, Some(7)));
    let stop = notifier.handle(Input::Stopped);
    assert_eq!(lines(&stop), "INSTANCE \"web\" STOP 150\n");
    for next in [
        "/any x INSTANCE web MASTER 150",
        "/s",
        "/any x INSTANCE web STOP 150",
    ] {
        let actions = notifier.handle(Input::ScriptFinished(QueueId::Vip(web())));
        assert_eq!(runs(&actions), [next]);
    }
}

#[test]
fn reload_adds_and_removes_subjects() {
    let mut notifier = notifier(all_scripts());
    notifier.handle(vrrp_event(EventKind::Master, None));
    let scripts = [(NotifyTrigger::Fault, command(&["/new"]))];
    let other = Subject::Instance("other".to_owned());
    notifier.reconfigure(
        &fifo_config(),
        [(
            other.clone(),
            InstanceNotify {
                scripts: scripts.into(),
                ..InstanceNotify::default()
            },
        )],
    );
    let other_event = Event {
        subject: other,
        kind: EventKind::Fault,
        priority: 1,
        token: None,
    };
    assert_eq!(runs(&notifier.handle(Input::Vrrp(other_event))), ["/new"]);
    // The removed instance still reports its final event, but no STOP.
    assert_eq!(
        lines(&notifier.handle(vrrp_event(EventKind::Fault, None))),
        "INSTANCE \"web\" FAULT 150\n"
    );
    assert_eq!(
        lines(&notifier.handle(Input::Stopped)),
        "INSTANCE \"other\" STOP 1\n"
    );
}

#[test]
fn event_that_precedes_reload_is_delivered_after_it() {
    let mut notifier = Notifier::new("lb1", &fifo_config(), []);
    assert_eq!(notifier.handle(vrrp_event(EventKind::Backup, None)), []);
    assert_eq!(
        runs(&notifier.reconfigure(&fifo_config(), [(web(), all_scripts())])),
        ["/b"]
    );
}

#[test]
fn mail_subjects_match_keepalived() {
    let mail = MailConfig {
        faults: false,
        ..MailConfig::new(vec!["root@localhost".to_owned()])
    };
    let config = NotifyConfig {
        mail: Some(mail),
        ..NotifyConfig::default()
    };
    let mut notifier = Notifier::new(
        "lb1",
        &config,
        [(
            web(),
            InstanceNotify {
                mail: true,
                ..InstanceNotify::default()
            },
        )],
    );
    let subjects = |actions: Vec<Action>| {
        let subject = |action: Action| match action {
            Action::Mail(message) => Some(message.subject),
            Action::Run(..) | Action::Write(..) | Action::Dropped(..) => None,
        };
        actions.into_iter().filter_map(subject).collect::<Vec<_>>()
    };
    assert_eq!(
        subjects(notifier.handle(vrrp_event(EventKind::Master, None))),
        ["[lb1] VRRP Instance web - Entering MASTER state"]
    );
    assert_eq!(
        subjects(notifier.handle(vrrp_event(EventKind::Fault, None))),
        [""; 0]
    );
    assert_eq!(
        subjects(notifier.handle(vrrp_event(EventKind::Master, None))),
        [""; 0],
        "same state as the last mail"
    );
    assert_eq!(
        subjects(notifier.handle(Input::Stopped)),
        ["[lb1] VRRP Instance web - Stopping"]
    );
}

#[test]
fn full_queue_drops_oldest_and_does_not_block_other_queues() {
    let other = Subject::Instance("other".to_owned());
    let mut notifier = Notifier::new(
        "lb1",
        &fifo_config(),
        [(web(), all_scripts()), (other.clone(), all_scripts())],
    );
    let mut dropped = 0;
    for _ in 0..100 {
        for kind in [EventKind::Master, EventKind::Backup] {
            let actions = notifier.handle(vrrp_event(kind, None));
            dropped += actions
                .iter()
                .filter(|action| matches!(action, Action::Dropped(..)))
                .count();
        }
    }
    assert_eq!(dropped, 400 - 1 - MAX_QUEUED_SCRIPTS);
    let other_event = Event {
        subject: other,
        kind: EventKind::Master,
        priority: 1,
        token: None,
    };
    assert_eq!(runs(&notifier.handle(Input::Vrrp(other_event))), ["/m a b"]);
    let mut last = Vec::new();
    for _ in 0..MAX_QUEUED_SCRIPTS {
        last = runs(&notifier.handle(Input::ScriptFinished(QueueId::Vip(web()))));
    }
    assert_eq!(
        last,
        ["/any x INSTANCE web BACKUP 150"],
        "the latest state is delivered last"
    );
}

proptest! {
    #![proptest_config(hamesh_testing::proptest_config())]

    #[test]
    fn scripts_are_ordered_and_never_overlap(events in prop::collection::vec(prop::option::of(0u64..1000), 1..200)) {
        let mut notifier = notifier(all_scripts());
        let (mut running, mut last, mut token) = (0, None, 0);
        for event in events {
            let actions = match event {
                Some(_) => {
                    token += 1;
                    notifier.handle(vrrp_event(EventKind::Master, Some(token)))
                }
                None if running == 0 => continue,
                None => {
                    running -= 1;
                    notifier.handle(Input::ScriptFinished(QueueId::Vip(web())))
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
fn service_notifications_match_keepalived() {
    let fifo = |path: &str, topic| FifoConfig {
        path: path.into(),
        user: None,
        topic,
        script: None,
    };
    let fifos = vec![
        fifo("/run/vips", Some(FifoTopic::Vips)),
        fifo("/run/services", Some(FifoTopic::Services)),
    ];
    let mail = Some(MailConfig {
        name: Some("LVS_1".to_owned()),
        ..MailConfig::new(vec!["noc".to_owned()])
    });
    let mut notifier = Notifier::new(
        "lb1",
        &NotifyConfig {
            fifos,
            mail,
            ..NotifyConfig::default()
        },
        [],
    );
    let change = |server: Option<&str>, up, argv: &[&str]| {
        let script = (!argv.is_empty()).then(|| command(argv));
        let (service, server) = ("[10.0.0.1]:tcp:80".to_owned(), server.map(str::to_owned));
        Input::Service(ServiceChange {
            service,
            server,
            up,
            script,
            mail: Some("why".to_owned()),
        })
    };
    let mailed = |actions: &[Action]| {
        let mail = |action: &Action| match action {
            Action::Mail(mail) => Some(format!("{}: {}", mail.subject, mail.body)),
            Action::Run(..) | Action::Write(..) | Action::Dropped(..) => None,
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
    assert_eq!(
        mailed(&service),
        "[LVS_1] Virtualserver [10.0.0.1]:tcp:80 - UP: => why <="
    );
    let forged = notifier.handle(change(Some("x\nVS $(id)"), true, &[]));
    assert_eq!(lines(&forged), "RS x_VS __id_ [10.0.0.1]:tcp:80 UP\n");
    // Each real server has its own queue.
    assert_eq!(
        runs(&notifier.handle(change(Some("[10.0.1.1]:tcp:8080"), true, &["/up"]))),
        [""; 0]
    );
    assert_eq!(
        runs(&notifier.handle(change(Some("[10.0.1.2]:tcp:8080"), true, &["/other"]))),
        ["/other"]
    );
    let queue = |server: &str| QueueId::Service {
        service: "[10.0.0.1]:tcp:80".to_owned(),
        server: Some(server.to_owned()),
    };
    assert_eq!(
        runs(&notifier.handle(Input::ScriptFinished(queue("[10.0.1.1]:tcp:8080")))),
        ["/up"]
    );
    assert!(!notifier.is_idle());
    notifier.handle(Input::ScriptFinished(queue("[10.0.1.1]:tcp:8080")));
    notifier.handle(Input::ScriptFinished(queue("[10.0.1.2]:tcp:8080")));
    assert!(notifier.is_idle());
}

#[test]
fn removal_is_reported_as_fault_without_deleted_script() {
    let mut notify = all_scripts();
    notify
        .scripts
        .insert(NotifyTrigger::Fault, command(&["/fault"]));
    let mut plain = notifier(notify);
    let actions = plain.handle(vrrp_event(EventKind::Deleted, None));
    assert_eq!(
        (lines(&actions).as_str(), runs(&actions)),
        (
            "INSTANCE \"web\" FAULT 150\n",
            vec!["/any x INSTANCE web FAULT 150".to_owned()]
        )
    );
    assert_eq!(
        plain.handle(vrrp_event(EventKind::Deleted, None)),
        [],
        "already in FAULT"
    );
    let mut notify = all_scripts();
    notify
        .scripts
        .insert(NotifyTrigger::Deleted, command(&["/gone"]));
    let actions = notifier(notify).handle(vrrp_event(EventKind::Deleted, None));
    assert_eq!(lines(&actions), "INSTANCE \"web\" DELETED 150\n");
    assert_eq!(runs(&actions), ["/gone"]);
}

#[test]
fn fifo_on_reload_repeats_current_states() {
    for (fifo_on_reload, written) in [(false, ""), (true, "INSTANCE \"web\" MASTER 140\n")] {
        let config = NotifyConfig {
            fifo_on_reload,
            ..fifo_config()
        };
        let mut notifier = Notifier::new("lb1", &config, [(web(), all_scripts())]);
        notifier.handle(vrrp_event(EventKind::Master, None));
        notifier.handle(Input::Vrrp(Event {
            subject: web(),
            kind: EventKind::MasterPriority,
            priority: 140,
            token: None,
        }));
        let subjects = [
            (web(), all_scripts()),
            (Subject::Instance("new".to_owned()), all_scripts()),
        ];
        assert_eq!(lines(&notifier.reconfigure(&config, subjects)), written);
    }
}
