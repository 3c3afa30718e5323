//! Tests of the preprocessor, quoting and includes.

use super::preprocessor::Preprocessor;
use super::token::{Token, tokenize};
use crate::diagnostic::{Diagnostic, ParseContext};
use crate::source::{Disk, MemoryFiles, SourceFile};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;

/// Returns the tokens as lines of `keyword|argument { ... }`, and the diagnostics with their
/// positions.
fn parse_in(directory: &Path, text: &str) -> (String, Vec<String>) {
    let cx = ParseContext::new(Disk);
    let file = Arc::new(SourceFile {
        path: directory.join("k.conf"),
        text: text.to_owned(),
    });
    let rendered = render(&file, &cx);
    let diagnostics = match cx.finish(Some) {
        Ok(warnings) => warnings,
        Err(errors) => errors.iter().cloned().collect(),
    };
    let describe = |diagnostic: &Diagnostic| {
        let (line, column) = diagnostic.span.line_column();
        let file = diagnostic
            .span
            .file
            .path
            .file_name()
            .unwrap_or_default()
            .to_string_lossy()
            .into_owned();
        format!("{file}:{line}:{column}: {}", diagnostic.message)
    };
    (rendered, diagnostics.iter().map(describe).collect())
}

fn render(file: &Arc<SourceFile>, cx: &ParseContext) -> String {
    let render_token = |token| match token {
        Token::Words { head, arguments } => {
            arguments
                .iter()
                .fold(head.value, |text, word| format!("{text}|{}", word.value))
                + "\n"
        }
        Token::Open(_) => "{\n".to_owned(),
        Token::Close(_) => "}\n".to_owned(),
    };
    let lines = Preprocessor::new(file, "lb1", cx).flat_map(|line| tokenize(&line, cx));
    lines
        .map(render_token)
        .collect::<String>()
        .replace("\n{", " {")
}

fn expand(text: &str) -> String {
    let (rendered, diagnostics) = parse_in(Path::new("/nowhere"), text);
    assert_eq!(diagnostics, [""; 0], "{text}");
    rendered
}

fn diagnostics(text: &str) -> Vec<String> {
    parse_in(Path::new("/nowhere"), text).1
}

#[test]
fn comments_quotes_and_braces_delimit_words() {
    // Outside script commands, single quotes are literal and a double-quoted part is a separate
    // word.
    assert_eq!(
        expand("a b # c\n! d\n  e'f g'\"h i\"j ! k"),
        "a|b\ne'f|g'|h i|j\n"
    );
    assert_eq!(expand("a \"b#c!d\" it's # e"), "a|b#c!d|it's\n");
    assert_eq!(expand(r"auth_pass ab\#1\!\x # c"), "auth_pass|ab#1!\\x\n");
    assert_eq!(
        expand("a b\n{ c d\n e { f } }\ng"),
        "a|b {\nc|d\ne {\nf\n}\n}\ng\n"
    );
    // Escapes are decoded only in script commands.
    assert_eq!(expand(r"auth_pass a\x42"), "auth_pass|a\\x42\n");
    assert_eq!(
        expand(r#"notify_master "/n ' s\\x20f\x69le ' '\"q\"' \101\cA\t" user"#),
        "notify_master|/n ' s\\x20file ' '\"q\"' A\u{1}\t|user\n"
    );
}

#[test]
fn conditional_lines_are_selected_by_config_id() {
    assert_eq!(
        expand("@lb1 a\n@lb2 b\n@^lb1 c\n@^lb2 d\n@lb1 @^lb3 e\n@lb2 x {"),
        "a\nd\ne\n"
    );
    assert_eq!(
        expand("@lb1 $A=1\n@lb2 $A=2\na $A\n$WHO=@lb2\n$WHO b\n"),
        "a|1\n"
    );
}

#[test]
fn parameters_are_expanded_where_they_are_used() {
    assert_eq!(
        expand("$A=10.2.${B}\n$B=0\n${A}.1\n$B=10\n${A}.1"),
        "10.2.0.1\n10.2.10.1\n"
    );
    assert_eq!(expand("$A=x\na \"${A} $A y\" $A"), "a|x x y|x\n");
    assert_eq!(expand("$E=\na ${E}b"), "a|b\n");
    assert_eq!(
        expand("a ${_HASH} ${_BANG}b ${_INSTANCE} ${_PWD}/c"),
        "a|#|!b|lb1|/nowhere/c\n"
    );
    assert_eq!(expand("a ${_ENV CARGO_PKG_NAME}"), "a|hamesh-config\n");
    assert_eq!(
        expand(
            "$RS= \\\n r ${V}.${N} { \\\n w 1 \\\n ! c\n x 2 \\ # c\n }\n$VS= \\\n v ${V} { \\\n $N=1 \\\n $RS \\\n $N=2 \\\n $RS \\\n }\n$V=7\n$VS"
        ),
        "v|7 {\nr|7.1 {\nw|1\nx|2\n}\nr|7.2 {\nw|1\nx|2\n}\n}\n"
    );
}

#[test]
fn sequences_and_lists_repeat_the_rest_of_the_line() {
    assert_eq!(expand("~SEQ(N,3) a${N}"), "a1\na2\na3\n");
    assert_eq!(expand("~SEQ(N, -2) a${N}"), "a-1\na-2\n");
    assert_eq!(expand("~SEQ(N,5,3) a${N}"), "a5\na4\na3\n");
    assert_eq!(expand("~SEQ(N,1,2,6) a $N"), "a|1\na|3\na|5\n");
    assert_eq!(
        expand("~SEQ(N,07,010) a$N"),
        expand("~SEQ(N,7,8) a$N"),
        "octal"
    );
    assert_eq!(
        expand("~SEQx(A, 0x90, 0x10, 0xb0) ~SEQx(B, 9, -1, 8) f::${A}:${B}"),
        "f::90:9\nf::90:8\nf::a0:9\nf::a0:8\nf::b0:9\nf::b0:8\n"
    );
    assert_eq!(
        expand("~LST({X, Y}, {10,1},{20,4}) ~LST(Z, 5,6) ${X}.${Y}.$Z"),
        "10.1.5\n10.1.6\n20.4.5\n20.4.6\n"
    );
    assert_eq!(expand("$N=2\n~SEQ(M,1,${N}) a $M"), "a|1\na|2\n");
    assert_eq!(expand("$A=1\n$B=2\n~SEQ(M, $A, $B) a $M"), "a|1\na|2\n");
    assert_eq!(
        expand("$B= \\\n v ${N} { \\\n @lb1 p \\\n }\n~SEQ(N,2) $B"),
        "v|1 {\np\n}\nv|2 {\np\n}\n"
    );
}

#[test]
fn recursive_or_malformed_input_is_reported_at_its_source() {
    let too_large = |place: &str, name: &str| {
        [format!(
            "{place}: the expansion of `{name}` is recursive or too large: a line takes 1000 \
             substitutions, 65536 characters and 32 levels"
        )]
    };
    assert_eq!(
        diagnostics("$A=${A}\n a ${A}"),
        too_large("k.conf:2:4", "A")
    );
    assert_eq!(
        diagnostics("$A= \\\n $A \\\n b\n$A"),
        too_large("k.conf:4:1", "A")
    );
    assert_eq!(
        diagnostics("$A= \\\n ~SEQ(N,3) $A \\\n b\n$A"),
        too_large("k.conf:4:1", "A")
    );
    let bomb = "$A=${B}${B}${B}${B}\n$B=${C}${C}${C}${C}\n$C=${D}${D}${D}${D}\n$D=${E}${E}${E}${E}\n$E=${F}${F}${F}${F}\n$F=x\na ${A}";
    assert_eq!(diagnostics(bomb), too_large("k.conf:7:3", "F"));
    assert_eq!(
        diagnostics("~SEQ(A,1,0,9) a"),
        ["k.conf:1:1: invalid sequence or list; the line is ignored"]
    );
    assert_eq!(
        diagnostics("~SEQ(A,10,1,5) a"),
        ["k.conf:1:1: invalid sequence or list; the line is ignored"]
    );
    assert_eq!(
        diagnostics("~SEQ(A,1 a"),
        ["k.conf:1:1: unclosed parenthesis; the line is ignored"]
    );
    assert_eq!(
        diagnostics("~LST({A,B},{1,2,3}) a"),
        ["k.conf:1:1: invalid sequence or list; the line is ignored"]
    );
    assert_eq!(
        diagnostics("~SEQ(A,999999999) @lb2 a"),
        ["k.conf:1:18: the configuration expands to more than 500000 lines"]
    );
    assert_eq!(
        diagnostics("a ${_RANDOM 1 2}"),
        ["k.conf:1:3: `_RANDOM` would change on every reload; its minimum, 1, is used"]
    );
    assert_eq!(
        diagnostics("a ${B} ${B}"),
        ["k.conf:1:3: undefined parameter `B` is left unexpanded, as in keepalived"]
    );
    assert_eq!(
        diagnostics("$N=x\n\n  a \"${N}"),
        ["k.conf:3:5: unclosed quote; the rest of the line is ignored, as in keepalived"]
    );
    // An empty line ends a definition.
    assert_eq!(expand("$N= \\\n a \\\n\nb \n$N"), "b\na\n");
}

#[test]
fn memory_source_has_no_environment() {
    let cx = ParseContext::new(MemoryFiles::from_iter([(
        "k.conf",
        "a ${_ENV CARGO_PKG_NAME}",
    )]));
    render(&cx.read(Path::new("k.conf")).unwrap(), &cx);
    assert!(
        cx.diagnostics()[0]
            .message
            .starts_with("undefined parameter `_ENV CARGO_PKG_NAME`")
    );
}

#[test]
fn includes_are_read_from_memory() {
    let files = [
        ("/etc/k.conf", "includea d/*.conf"),
        ("/etc/d/b.conf", "b\ninclude ../c"),
        ("/etc/d/a.conf", "a"),
        ("/etc/c", "c"),
    ];
    let cx = ParseContext::new(MemoryFiles::from_iter(files));
    let file = cx.read(Path::new("/etc/k.conf")).unwrap();
    assert_eq!(render(&file, &cx), "a\nb\nc\n");
    assert_eq!(cx.finish(Some).unwrap(), []);
}

#[test]
fn includes_follow_keepalived_path_and_check_rules() {
    let dir = tempfile::tempdir().unwrap();
    let write = |name: &str, text: &str| {
        let path = dir.path().join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, text).unwrap();
    };
    write("conf.d/b.conf", "b ${_PWD}\ninclude c.inc\n");
    write("conf.d/a.conf", "a {\n");
    write("conf.d/c.inc", "c\n");
    write("conf.d/.hidden.conf", "hidden\n");
    let root = dir.path().to_string_lossy().into_owned();
    let read = |text: &str| {
        let (rendered, diagnostics) = parse_in(dir.path(), text);
        (
            rendered.replace(&root, "."),
            diagnostics
                .iter()
                .map(|diagnostic| diagnostic.replace(&root, "."))
                .collect::<Vec<_>>(),
        )
    };
    let none: Vec<String> = Vec::new();
    assert_eq!(
        read("include conf.d/*.conf\n}"),
        ("a {\nb|./conf.d\nc\n}\n".into(), none.clone())
    );
    assert_eq!(
        read("includea conf.d/{b,a}.conf\n}").0,
        "b|./conf.d\nc\na {\n}\n"
    );
    assert_eq!(
        read("$D=conf.d\n@lb1 include ${D}/c.???\n@lb2 include conf.d/b.conf"),
        ("c\n".into(), none.clone())
    );
    assert_eq!(
        read("include conf.d/[a-b].conf\n}").0,
        "a {\nb|./conf.d\nc\n}\n"
    );
    assert_eq!(
        read("include conf.d/[[:alpha:]].conf\n}").0,
        "a {\nb|./conf.d\nc\n}\n"
    );
    assert_eq!(read("include conf.d/[^[:digit:]b]?conf\n}").0, "a {\n}\n");
    assert_eq!(read("include conf.d/*.none"), (String::new(), none.clone()));
    let no_match = |pattern: &str| {
        vec![format!(
            "k.conf:1:1: no file matches `{pattern}`; the include is skipped, as in keepalived"
        )]
    };
    for keyword in ["include", "includer", "includeb"] {
        for pattern in ["none", "none.d/*"] {
            assert_eq!(
                read(&format!("{keyword} {pattern}")).1,
                no_match(pattern),
                "{keyword}"
            );
        }
    }
    let quoted = "k.conf:1:1: the quotes are part of the path \"c.inc\"; the include is skipped, as in keepalived";
    assert_eq!(read("include \"c.inc\"").1, [quoted]);
    assert_eq!(read("includea conf.d/{c.inc,*.none}").1, none);
    assert_eq!(read("includem {x,y}").1, no_match("{x,y}"));
    for keyword in ["includem", "includew"] {
        assert_eq!(
            read(&format!("{keyword} none")).1,
            ["k.conf:1:1: no file matches `none`"]
        );
        assert_eq!(
            read(&format!("{keyword} none.d/*")).1,
            ["k.conf:1:1: no file matches `none.d/*`"]
        );
    }
    assert_eq!(read("includem conf.d/*.none").1, none);
    assert_eq!(
        read("includew conf.d/*.none").1,
        ["k.conf:1:1: no file matches `conf.d/*.none`"]
    );
    assert_eq!(
        read("includeb conf.d/{c.inc,d}").1,
        ["k.conf:1:1: no file matches `conf.d/d`"]
    );
    assert_eq!(
        read("include_check match\ninclude none").1,
        ["k.conf:2:1: no file matches `none`"]
    );
    assert_eq!(
        read("include_check mach").1,
        ["k.conf:1:1: unknown `include_check` option `mach`; it is ignored"]
    );
    write("conf.d/x.run", "x\n");
    std::fs::set_permissions(
        dir.path().join("conf.d/x.run"),
        PermissionsExt::from_mode(0o755),
    )
    .unwrap();
    let skipped =
        "k.conf:1:1: ./conf.d/x.run is skipped because it is executable, as in keepalived";
    assert_eq!(
        read("include conf.d/*.run"),
        (String::new(), vec![skipped.to_owned()])
    );
    assert_eq!(
        read("include conf*"),
        (
            String::new(),
            vec![
                skipped
                    .replace("/x.run", "")
                    .replace("executable", "not a regular file")
            ]
        )
    );
    write("loop.conf", "include loop.conf\n");
    assert_eq!(
        read("include loop.conf").1,
        ["loop.conf:1:1: ./loop.conf is included recursively"]
    );
    write(
        "conf.d/ring.inc",
        "include ../conf.d/ring.in?\ninclude *.inc\n",
    );
    let recursive =
        |line| format!("ring.inc:{line}:1: ./conf.d/../conf.d/ring.inc is included recursively");
    assert!(read("include conf.d/ring.inc").1.contains(&recursive(1)));
    for level in 0..40 {
        let next = format!("include deep{0}\ninclude wide{0}\n", level + 1);
        write(
            &format!("deep{level}"),
            next.lines().next().unwrap_or_default(),
        );
        write(&format!("wide{level}"), &next.replace("deep", "wide"));
    }
    assert_eq!(
        read("include deep0").1,
        ["deep31:1:1: includes are nested too deeply, beyond 32 levels"]
    );
    // Each file includes the next one twice, which gives a billion lines without recursion.
    assert!(
        read("include wide10").1[0].ends_with("the configuration includes more than 10000 files")
    );
    write("long", &"#\n".repeat(1000));
    let many = "include long\n".repeat(501);
    assert_eq!(
        read(&many).1,
        ["long:1:1: the configuration expands to more than 500000 lines"]
    );
    // An error in an included file is reported in that file.
    write("wrong.conf", "\n x \"y\n");
    assert_eq!(
        read("include wrong.conf").1,
        ["wrong.conf:2:4: unclosed quote; the rest of the line is ignored, as in keepalived"]
    );
}
