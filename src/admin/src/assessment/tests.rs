//! The cells of the table of findings that need neither a cluster nor root.

use super::*;
use hamesh_config::finding::{Decision, Verdict};
use hamesh_testing::resolve_config;

const VIP: &str = "[vip.web]\ninterface = 'lo'\nvrid = 1\naddresses = ['10.7.0.1/24']\n";
const SERVICE: &str = "[service.web]\nlisten = '203.0.113.10:80'\nforwarding = 'tunnel'\n\
    server = [{ address = '[fd05::1]:80' }]\n";

/// Asserts that `assessor` treats the `code` among `findings` as its cell states.
pub(super) fn assert_cell(assessor: Assessor, code: Code, findings: Vec<Finding>) {
    let Decision {
        errors,
        risks,
        warnings,
    } = assessor.decide(findings, false);

    let lists = [
        (errors, Verdict::Refuse),
        (risks, Verdict::Force),
        (warnings, Verdict::Warn),
    ];
    let verdict = lists
        .into_iter()
        .find(|(list, _)| list.iter().any(|finding| finding.code == code))
        .map_or(Verdict::Skip, |(_, verdict)| verdict);
    assert_eq!(verdict, assessor.verdict(code), "{assessor:?}, {code}");
}

/// A configuration with each finding.
fn list_examples() -> Vec<(Code, String)> {
    let vip = |keys: &str| format!("{VIP}{keys}\n");
    let own_check = "track = [{ check = { tcp = {}, address = '10.7.0.1', port = 80 } }]";
    let synchronised = format!("{SERVICE}check = []\n[ipvs]\nsync = {{ interface = 'lo' }}");

    vec![
        (
            Code::ReservedCharacter,
            vip("[track_script.'a⟦b']\ncommand = ['/bin/true']"),
        ),
        (Code::CheckOfOwnAddress, vip(own_check)),
        (Code::UncheckedService, vip(SERVICE)),
        (Code::UnsynchronisableServer, vip(&synchronised)),
        (Code::MissingInterface, VIP.replace("'lo'", "'missing0'")),
        (
            Code::MissingOtherInterface,
            VIP.replace("/24'", "/24', '10.8.0.1/24 dev missing0'"),
        ),
        (
            Code::UnusableResource,
            vip("resources = [{ ocf = 'none:missing' }]"),
        ),
    ]
}

#[test]
fn each_cell_selects_its_own_test_of_a_configuration() {
    use Assessor::{Check, Doctor, Init, Migrate, Status};

    for (code, text) in list_examples() {
        let config = resolve_config(&text);
        for assessor in [Check, Doctor, Init, Migrate, Status] {
            assert_cell(assessor, code, assess(&config, assessor));
        }
    }
}

#[test]
fn each_cell_selects_its_own_test_of_a_change() {
    use Assessor::{Apply, KeepalivedReload, Reload};

    let old = resolve_config(VIP);
    let mut examples = list_examples();
    examples.push((Code::IncompleteFile, String::new()));

    for (code, text) in examples {
        let new = resolve_config(&text);
        for assessor in [Reload, KeepalivedReload, Apply] {
            assert_cell(assessor, code, assess_change(&old, &new, assessor));
            assert_eq!(assess_change(&new, &new, assessor), [], "{code} is not new");
        }
    }
}
