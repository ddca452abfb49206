use super::*;

/// A front end with one request, whose only options are `force` and the format `raw`.
struct Form;

impl Terms for Form {
    fn step(&self, step: &Step) -> Option<String> {
        (step.operation == "pool set").then(|| format!("<Edit {}>", step.arguments[0]))
    }

    fn option(&self, name: &str, value: Option<&str>) -> Option<String> {
        matches!((name, value), ("force", None) | ("format", Some("raw"))).then(|| format!("<{name}>"))
    }
}

fn option(name: &str, value: Option<&str>) -> StepOption {
    StepOption {
        name: name.to_owned(),
        value: value.map(str::to_owned),
    }
}

#[test]
fn a_template_is_displayed_as_format_displays_it() {
    let (name, size) = ("v", 7);
    let message = message!("{name} has {} {{of}} {1:?}, `{name}` {size:03}; {0}", size, "x");
    assert_eq!(message, r#"v has 7 {of} "x", `v` 007; 7"#);
}

#[test]
fn a_command_becomes_a_step() {
    let (noun, name) = ("pool", "it's");
    let message = message!(
        "run `weft {noun} set {name} --ec {}+1 --wait --guarantee=false` first",
        2
    );
    let expected = Step {
        operation: "pool set".to_owned(),
        arguments: vec!["it's".to_owned()],
        options: vec![
            option("ec", Some("2+1")),
            option("wait", None),
            option("guarantee", Some("false")),
        ],
    };
    assert_eq!(Vec::from_iter(message.steps()), [&expected]);
    assert_eq!(
        message,
        r"run `weft pool set 'it'\''s' --ec 2+1 --wait --guarantee=false` first"
    );
    assert_eq!(message.statement_in(&Form), "run <Edit it's> first");
}

#[test]
fn an_inserted_value_never_becomes_advice() {
    for name in [
        "weft pool set p",
        "--force",
        "a; use --force",
        "` or `weft pool set p",
    ] {
        let message = message!("volume `{name}` not found");
        assert_eq!(message.parts(), [Part::Words(message.to_string())]);
        assert_eq!(message.statement_in(&Form), *message);
    }
}

#[test]
fn an_inserted_message_keeps_its_advice_and_its_cause() {
    let inner = message!("run `weft pool set P`").because(Reason::ShutDown);
    let borrowed = &inner;
    for outer in [message!("first {inner}"), message!("first {}", &borrowed)] {
        assert_eq!(outer.statement_in(&Form), "first run <Edit P>");
        assert_eq!(outer.reason(), Some(&Reason::ShutDown));
    }
}

#[test]
fn advice_that_the_user_cannot_follow_is_left_out() {
    for (advice, expected) in [
        (message!("detach it, or add --erase"), "detach it"),
        (message!("use --erase, or wait; then go on"), "wait; then go on"),
        (message!("wait; use --erase, or use --force"), "wait; use <force>"),
        (message!("give addresses with --cluster"), ""),
        (
            message!("use `--format qcow2`, or use `--force --format raw`"),
            "use <force> and <format> raw",
        ),
        (message!("run `weft recover`"), "run `weft recover`"),
    ] {
        assert_eq!(advice.advice_in(&Form), expected);
    }
    assert_eq!(message!("--size is odd").statement_in(&Form), "--size is odd");
}

#[test]
fn advice_begins_with_the_sentence_that_names_a_step() {
    for (message, statement, advice) in [
        (
            message!("a; b; wait, or use --force; c"),
            "a; b",
            "wait, or use --force; c",
        ),
        (message!("--size is odd; a"), "--size is odd; a", ""),
    ] {
        assert_eq!(message.split_advice(), (statement.into(), advice.into()));
    }
}

#[test]
fn serde_sees_the_text_and_the_encoding_keeps_the_data() {
    let message = message!("full; run `weft pool set P`").because(Reason::NoRoom { pool: None });
    assert_eq!(serde_json::json!(message), *message);
    let decoded = Message::decode(&message.encode()).unwrap();
    assert_eq!(decoded.parts(), message.parts());
    assert_eq!(decoded.reason(), message.reason());
    assert_eq!(Message::decode(br#"[[], {"code": "of_a_later_release"}]"#), None);
}

#[test]
fn long_input_is_not_repeated() {
    for input in ["ü".repeat(100_000), "a ".repeat(100_000)] {
        let reason = Reason::NameTaken { name: input.clone() };
        let message = message!("name `{input}` is too long")
            .because(reason)
            .map_text(shorten);
        assert!(message.starts_with("name `") && message.ends_with("` is too long"));
        assert!(message.encode().len() < 3 * TEXT_MAX);
    }
    assert_eq!(shorten(&"n".repeat(WORD_MAX)).len(), WORD_MAX);
}

#[test]
fn a_shell_word_is_quoted_unless_it_is_plain() {
    let plain = "nqn.2014-08.org.example:host1";
    assert_eq!(shell_word(plain), plain);
    assert_eq!(shell_word("nqn.a;$(b) it's"), r"'nqn.a;$(b) it'\''s'");
    assert_eq!(shell_word(""), "''");
}

#[test]
fn the_manual_lists_each_code_with_its_values() {
    let manual = include_str!("../../../docs/operating/errors.md");
    let schema = schemars::schema_for!(Reason).to_value();
    let causes = schema["oneOf"].as_array().unwrap();
    for cause in causes {
        let properties = cause["properties"].as_object().unwrap();
        let names = properties.keys().filter(|name| *name != "code");
        let names = Vec::from_iter(names.map(|name| format!("`{name}`")));
        let code = properties["code"]["const"].as_str().unwrap();
        let row = format!("| `{code}` | {} |", names.join(", "));
        assert!(manual.contains(&row.replace("  ", " ")), "{row}");
    }
    let table = manual.split("\n## ").find(|section| section.starts_with("Codes"));
    assert_eq!(table.unwrap().matches("\n| `").count(), causes.len());
}
