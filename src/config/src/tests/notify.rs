//! Notify scripts, FIFOs and mail, in both formats.

use super::*;

fn command(words: &[&str], user: Option<&str>) -> ScriptCommand {
    ScriptCommand {
        user: user.map(str::to_owned),
        ..ScriptCommand::new(words.iter().copied())
    }
}

#[test]
fn toml_notifications_are_parsed() {
    let instance = "notify = { master = { command = [\"/up\", \"a b\"], user = \"nobody\" }, any = { command = [\"/any\"] }, mail = true }\n";
    let global = "[notify]\ntimeout = \"5s\"\nfifo = [{ path = \"pipe\" }]\nmail = { to = [\"root\"], server = \"mx\" }\n\
         startup = { command = [\"/prepare\"] }\nshutdown = { command = [\"/tidy\", \"up\"], timeout = \"3s\" }\n";
    let text = format!("{WEB}{instance}{global}");
    let (config, dir) = in_temp_dir(&[("hamesh.toml", NODE), ("cluster.toml", &text)], |dir| {
        load(&dir.join("hamesh.toml"))
    });
    let config = config.unwrap();
    let scripts = [
        (
            NotifyTrigger::Master,
            command(&["/up", "a b"], Some("nobody")),
        ),
        (NotifyTrigger::Any, command(&["/any"], None)),
    ];
    assert_eq!(
        config.instances["web"].notify,
        InstanceNotify {
            original_name: None,
            scripts: scripts.into(),
            priority_changes: false,
            mail: true
        }
    );
    let mail = MailConfig {
        server: "mx:25".to_owned(),
        ..MailConfig::new(vec!["root".to_owned()])
    };
    let fifos = vec![FifoConfig {
        path: PathBuf::from(dir).join("pipe"),
        user: None,
        topic: None,
        script: None,
    }];
    let lifecycle_script = |words: &[&str], seconds| {
        Some(LifecycleScript {
            command: command(words, None),
            timeout: Duration::from_secs(seconds),
        })
    };
    let (startup, shutdown) = (
        lifecycle_script(&["/prepare"], 10),
        lifecycle_script(&["/tidy", "up"], 3),
    );
    assert_eq!(
        config.notify,
        NotifyConfig {
            fifos,
            fifo_on_reload: false,
            mail: Some(mail),
            timeout: Duration::from_secs(5),
            startup,
            shutdown
        }
    );
    assert!(config.warnings.is_empty());
}

#[test]
fn mail_login_is_parsed() {
    let text = "[notify.mail]\nto = ['a']\nstarttls = true\nusername = 'u'\npassword_file = '/p'\n";
    let mail = load_cluster(text).notify.mail.clone().unwrap();
    assert!(mail.starttls);
    assert_eq!(
        mail.login,
        Some(MailLogin {
            username: "u".to_owned(),
            password_file: "/p".into()
        })
    );
}

#[test]
fn invalid_toml_notifications_are_reported() {
    let cases = [
        (
            "notify = { mail = true }\n",
            "mail is enabled for `web`, but there are no recipients",
        ),
        (
            "notify = { master = { command = [\"bin/up\"] } }\n",
            "a command must start with an absolute path",
        ),
        (
            "notify = { mastr = { command = [\"/up\"] } }\n",
            "unknown key `vip.web.notify.mastr`",
        ),
        (
            "notify = { any = {} }\n",
            "`vip.web.notify.any` needs `command`",
        ),
        (
            "[notify]\nmail = { to = [] }\n",
            "`notify.mail` needs a recipient",
        ),
        (
            "[notify]\nmail = { to = [\"a>\"] }\n",
            "invalid mail address or host name `a>`",
        ),
        (
            "[notify.mail]\nto = ['a']\nusername = 'u'\npassword_file = 'p'\n",
            "SMTP authentication needs",
        ),
        (
            "[notify.mail]\nto = ['a']\nusername = 'u'\nstarttls = true\n",
            "SMTP authentication needs",
        ),
        (
            "[notify]\ntimeout = \"1ms\"\n",
            "`timeout` must be at least 10ms",
        ),
        ("[notify]\nfifo = [{}]\n", "needs `path`"),
        (
            "[notify]\nstartup = { command = [\"/x\"], timeout = \"1ms\" }\n",
            "`timeout` must be at least 10ms",
        ),
        (
            "[notify]\nshutdown = { timeout = \"1s\" }\n",
            "`notify.shutdown` needs `command`",
        ),
    ];
    for (text, expected) in cases {
        let output = diagnostics(&[("cluster.toml", &format!("{WEB}{text}"))]);
        assert!(output.contains(expected), "{text}: {output}");
    }
}

#[test]
fn keepalived_notification_problems_are_reported() {
    let instance = "vrrp_instance v { interface eth0\n virtual_router_id 1\n virtual_ipaddress { 10.0.0.1/24 }\n";
    let cases = [
        (
            "",
            "notify_master /bin/true",
            "k.conf:6:2: warning: `notify_master` runs as root",
        ),
        (
            "script_user root",
            "notify_deleted",
            "`notify_deleted` has no effect without a script",
        ),
        (
            "",
            "smtp_alert",
            "mail is enabled for `v`, but there are no recipients",
        ),
        (
            "vrrp_notify_fifo_script /bin/true",
            "",
            "no FIFO is configured for this script",
        ),
        (
            "notification_email {\n noc\n }",
            "",
            "k.conf:2:2: warning: no mail is sent without `smtp_server`",
        ),
        (
            "smtp_server a b",
            "",
            "the port must be between 1 and 65535",
        ),
        (
            "startup_script_timeout 5",
            "",
            "`startup_script_timeout` needs `startup_script`",
        ),
        (
            "script_user root\nshutdown_script /bin/true\nshutdown_script_timeout 1001",
            "",
            "`shutdown_script_timeout` must be between 1 and 1000",
        ),
        (
            "lvs_notify_fifo_script /bin/true",
            "",
            "no FIFO is configured for this script",
        ),
    ];
    for (global, line, expected) in cases {
        let global = if global.is_empty() {
            "global_defs {\n".to_owned()
        } else {
            format!("global_defs {{\n {global}\n")
        };
        let output = diagnostics(&[("k.conf", &format!("{global}}}\n{instance} {line}\n}}\n"))]);
        assert!(output.contains(expected), "{line}: {output}");
    }
}

#[test]
fn first_notify_script_wins_and_fifos_have_owners() {
    let text = "global_defs {\n script_user root\n notify_fifo /all nobody daemon\n vrrp_notify_fifo /vrrp\n}\n\
         vrrp_instance v {\n interface eth0\n virtual_router_id 1\n virtual_ipaddress {\n 10.0.0.1/24\n }\n \
         notify_master /bin/true\n notify_master /bin/false\n}\n";
    let config = load_conf(text);
    assert_eq!(
        config.instances["v"].notify.scripts[&NotifyTrigger::Master].argv,
        ["/bin/true"]
    );
    let warnings: Vec<&str> = config
        .warnings
        .iter()
        .map(|warning| warning.message.as_str())
        .collect();
    assert_eq!(
        warnings,
        ["duplicate `notify_master`; the first is used, as in keepalived"]
    );
    let owners: Vec<_> = config
        .notify
        .fifos
        .iter()
        .map(|fifo| fifo.user.as_deref())
        .collect();
    assert_eq!(owners, [Some("nobody:daemon"), Some("root")]);
}

#[test]
fn mail_defaults_to_on_for_servers_and_off_for_services() {
    let text = |global: &str, service: &str| {
        format!(
            "global_defs {{\n notification_email {{\n noc\n }}\n smtp_server ::1\n notify_fifo /all\n lvs_notify_fifo /lvs\n vrrp_notify_fifo /vrrp\n \
             {global}\n}}\nvrrp_instance v {{\n interface eth0\n virtual_router_id 1\n virtual_ipaddress {{\n 10.0.0.1/24\n }}\n}}\n\
             virtual_server 10.0.0.1 80 {{\n protocol TCP\n {service}\n real_server 10.0.1.1 80 {{\n smtp_alert off\n }}\n \
             real_server 10.0.1.2 80 {{\n }}\n}}\n"
        )
    };
    // `expected` is for the service, and for the server without its own `smtp_alert`.
    for (global, service, expected) in [
        ("", "", (false, true)),
        ("", "smtp_alert", (true, true)),
        ("smtp_alert", "", (true, true)),
        ("smtp_alert\nsmtp_alert_checker off", "", (false, false)),
    ] {
        let config = load_conf(&text(global, service));
        let topics: Vec<_> = config.notify.fifos.iter().map(|fifo| fifo.topic).collect();
        assert_eq!(
            topics,
            [None, Some(FifoTopic::Vips), Some(FifoTopic::Services)]
        );
        let service = config.services.values().next().unwrap();
        let servers: Vec<_> = service.servers.iter().map(|server| server.mail).collect();
        assert_eq!(
            (service.mail, servers.as_slice()),
            (expected.0, [false, expected.1].as_slice()),
            "{global} {service:?}"
        );
    }
}

#[test]
fn script_user_can_include_group() {
    let text = |globals: &str, line: &str| {
        format!(
            "global_defs {{\n{globals}\n}}\nvrrp_instance v {{\n interface eth0\n virtual_router_id 1\n {line}\n \
             virtual_ipaddress {{\n 10.0.0.1/24\n }}\n}}\n"
        )
    };
    for (globals, line, user) in [
        ("script_user nobody", "notify_master /bin/true", "nobody"),
        (
            "script_user nobody adm",
            "notify_master /bin/true",
            "nobody:adm",
        ),
        (
            "script_user nobody adm",
            "notify_master /bin/true root",
            "root",
        ),
        (
            "",
            "notify_master \"/bin/true x\" root daemon",
            "root:daemon",
        ),
    ] {
        let config = load_conf(&text(globals, line));
        assert_eq!(
            config.instances["v"].notify.scripts[&NotifyTrigger::Master]
                .user
                .as_deref(),
            Some(user),
            "{globals} {line}"
        );
    }
}
