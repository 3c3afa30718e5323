//! The mistakes and habits of people who edit a `keepalived.conf`.

use fastrand::Rng;

/// Changes the line at the given index, or its surroundings. It may leave a line unchanged that it
/// does not apply to.
type Mutation = fn(&mut Vec<String>, usize, &mut Rng);

const MUTATIONS: &[(&str, Mutation)] = &[
    ("misspell the keyword", |lines, at, rng| {
        edit_word(&mut lines[at], 0, |word| misspell(word, rng));
    }),
    ("change the keyword's case", |lines, at, _| {
        edit_word(&mut lines[at], 0, swap_case);
    }),
    ("change the value's case", |lines, at, _| {
        edit_word(&mut lines[at], 1, swap_case);
    }),
    ("misspell the value", |lines, at, rng| {
        edit_word(&mut lines[at], 1, |word| misspell(word, rng));
    }),
    ("omit the value", |lines, at, _| {
        edit_word(&mut lines[at], 1, |_| String::new());
    }),
    ("quote the value", |lines, at, _| {
        edit_word(&mut lines[at], 1, |word| format!("\"{word}\""));
    }),
    ("assign the value", |lines, at, _| {
        edit_word(&mut lines[at], 1, |word| format!("= {word}"));
    }),
    ("change a number", change_number),
    ("change an address", change_address),
    ("remove the quotes", |lines, at, _| {
        lines[at] = lines[at].replace('"', "");
    }),
    ("use single quotes", |lines, at, _| {
        lines[at] = lines[at].replace('"', "'");
    }),
    ("append a semicolon", |lines, at, _| lines[at] += ";"),
    ("append a comment", |lines, at, rng| {
        lines[at] += pick(&[" # note", "# note", " ! note", " // note", " note"], rng);
    }),
    ("comment out the line", |lines, at, rng| {
        lines[at].insert_str(0, pick(&["#", "! ", "// "], rng));
    }),
    ("delete the line", |lines, at, _| drop(lines.remove(at))),
    ("repeat the line", |lines, at, _| {
        lines.insert(at, lines[at].clone());
    }),
    ("repeat the line with another number", |lines, at, rng| {
        lines.insert(at, lines[at].clone());
        change_number(lines, at + 1, rng);
    }),
    ("delete the block", |lines, at, _| {
        drop(take_statement(lines, at));
    }),
    ("repeat the block", |lines, at, _| {
        let statement = take_statement(lines, at);
        lines.splice(at..at, [statement.clone(), statement].concat());
    }),
    ("move the statement", |lines, at, rng| {
        let statement = take_statement(lines, at);
        let to = rng.usize(..=lines.len());
        lines.splice(to..to, statement);
    }),
    ("insert a line", |lines, at, rng| {
        lines.insert(at, pick(STRAY_LINES, rng).to_owned());
    }),
    ("add a closing brace", |lines, at, _| {
        lines.insert(at + 1, "}".to_owned());
    }),
    ("omit the opening brace", |lines, at, _| {
        lines[at] = lines[at].replace(" {", "");
    }),
    ("put the brace on the next line", |lines, at, _| {
        lines[at] = lines[at].replace(" {", "\n{");
    }),
    ("omit the space before the brace", |lines, at, _| {
        lines[at] = lines[at].replace(" {", "{");
    }),
    ("join two lines", |lines, at, _| {
        if at + 1 < lines.len() {
            let next = lines.remove(at + 1);
            lines[at] += &format!(" {}", next.trim());
        }
    }),
    ("paste a no-break space", |lines, at, _| {
        lines[at] = lines[at].replacen(' ', "\u{a0}", 1);
    }),
    ("use CRLF", |lines, _, _| {
        for line in lines.iter_mut() {
            line.push('\r');
        }
    }),
];

/// Text from terminals and tutorials, and keywords that are valid only in some blocks or versions.
const STRAY_LINES: &[&str] = &[
    "Configuration File for keepalived",
    "[root@lb1 ~]# cat keepalived.conf",
    "...",
    "EOF",
    "state MASTER",
    "nopreempt",
    "preempt_delay 10",
    "vrrp_strict",
    "smtp_alert",
    "debug",
    "lvs_id lb1",
    "nat_mask 255.255.255.0",
    "nb_get_retry 3",
    "connect_port 81",
    "weight 2",
    "interval 3",
    "mcast_src_ip 198.18.1.1",
    "garp_master_delay 7",
    "notify_master /bin/true",
];

/// Returns `text` with one or two mutations, and their descriptions.
pub fn mutate(text: &str, rng: &mut Rng) -> (String, String) {
    let mut lines = text.lines().map(str::to_owned).collect::<Vec<_>>();
    let (count, mut applied) = (rng.usize(1..=2), Vec::new());
    while applied.len() < count {
        let (name, mutation) = pick(MUTATIONS, rng);
        let (before, at) = (lines.clone(), rng.usize(..lines.len()));
        mutation(&mut lines, at, rng);
        if lines != before {
            applied.push(format!("{name} at line {} `{}`", at + 1, before[at].trim()));
        }
    }
    (lines.join("\n") + "\n", applied.join(", "))
}

fn pick<T: Copy>(choices: &[T], rng: &mut Rng) -> T {
    choices[rng.usize(..choices.len())]
}

/// Replaces the word at `index`, unless it is a brace.
fn edit_word(line: &mut String, index: usize, edit: impl FnOnce(&str) -> String) {
    let mut words = line
        .split_whitespace()
        .map(str::to_owned)
        .collect::<Vec<_>>();
    let Some(word) = words
        .get_mut(index)
        .filter(|word| !word.contains(['{', '}']))
    else {
        return;
    };
    let edited = edit(word);
    if edited != *word {
        *word = edited;
        *line = words.join(" ");
    }
}

fn misspell(word: &str, rng: &mut Rng) -> String {
    let mut letters = word.chars().collect::<Vec<_>>();
    letters.remove(rng.usize(..letters.len()));
    String::from_iter(letters)
}

fn swap_case(word: &str) -> String {
    if word.contains(char::is_uppercase) {
        word.to_lowercase()
    } else {
        word.to_uppercase()
    }
}

#[expect(clippy::ptr_arg, reason = "the signature of a mutation")]
fn change_number(lines: &mut Vec<String>, at: usize, rng: &mut Rng) {
    let Some(index) = lines[at]
        .split_whitespace()
        .position(|word| word.parse::<f64>().is_ok())
    else {
        return;
    };
    let number = pick(
        &[
            "0", "1", "-1", "7", "255", "256", "300", "70000", "0.5", "1.5", "3s", "010", "ten",
        ],
        rng,
    );
    edit_word(&mut lines[at], index, |_| number.to_owned());
}

#[expect(clippy::ptr_arg, reason = "the signature of a mutation")]
fn change_address(lines: &mut Vec<String>, at: usize, rng: &mut Rng) {
    let parse = |word: &str| word.split('/').next()?.parse::<std::net::IpAddr>().ok();
    let mut words = lines[at].split_whitespace().enumerate();
    let Some((index, ip)) = words.find_map(|(index, word)| Some((index, parse(word)?))) else {
        return;
    };
    let template = pick(
        &[
            "IP",
            "IP/24",
            "IP/33",
            "IP,",
            "IP:80",
            "IP.1",
            "IP000",
            "<address>",
            "2001:db8::7",
            "192.0.2.10",
        ],
        rng,
    );
    edit_word(&mut lines[at], index, |_| {
        template.replace("IP", &ip.to_string())
    });
}

/// Removes the line at `at`, and its block if it opens one.
fn take_statement(lines: &mut Vec<String>, at: usize) -> Vec<String> {
    let mut depth = 0;
    let last = lines[at..].iter().position(|line| {
        depth += i32::from(line.contains('{')) - i32::from(line.contains('}'));
        depth <= 0
    });
    lines.drain(at..=at + last.unwrap_or(0)).collect()
}
