//! The parts of a message, and their form on the command line.

use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::Terms;

/// One part of a message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum Part {
    /// Text, whose wording may change between releases.
    Words(String),
    /// The punctuation between two clauses.
    Separator(String),
    /// An operation that the user may run.
    Step(Step),
    /// An option of the same request, named as on the command line.
    Option(String),
    /// Options of the same request, with their values.
    Options(Vec<StepOption>),
}

/// An operation with what is known of its input.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Step {
    /// The operation's command without `weft`, such as `pool set`. `x-weft-commands` names it for each request.
    pub operation: String,
    /// The objects, in the order of the command line. A word in capitals stands for a name that the user chooses.
    pub arguments: Vec<String>,
    /// The options.
    pub options: Vec<StepOption>,
}

/// An option of an operation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct StepOption {
    /// The option's flag without its dashes, such as `quota`.
    pub name: String,
    /// The value; `None` if the option takes none, or if the user chooses it.
    pub value: Option<String>,
}

impl Step {
    /// Returns an operation on one object, for advice whose options a template cannot list.
    #[must_use]
    pub fn new(operation: &str, argument: &str) -> Self {
        Self {
            operation: operation.to_owned(),
            arguments: vec![argument.to_owned()],
            options: Vec::new(),
        }
    }

    /// Appends an option.
    #[must_use]
    pub fn with_option(mut self, name: &str, value: Option<&str>) -> Self {
        self.options.push(StepOption {
            name: name.to_owned(),
            value: value.map(str::to_owned),
        });
        self
    }
}

impl Part {
    pub(crate) fn is_advice(&self) -> bool {
        !matches!(self, Self::Words(_) | Self::Separator(_))
    }

    /// Returns `None` for an option that the front end lacks.
    pub(crate) fn render(&self, terms: &dyn Terms) -> Option<String> {
        match self {
            Self::Words(text) | Self::Separator(text) => Some(text.clone()),
            Self::Step(step) => Some(terms.step(step).unwrap_or_else(|| self.to_string())),
            Self::Option(name) => terms.option(name, None),
            Self::Options(options) => {
                let render = |StepOption { name, value }: &StepOption| {
                    let name = terms.option(name, value.as_deref())?;
                    Some(Vec::from_iter([name].into_iter().chain(value.clone())).join(" "))
                };
                Some(Option::<Vec<_>>::from_iter(options.iter().map(render))?.join(" and "))
            }
        }
    }

    pub(crate) fn map_text(&self, change: &impl Fn(&str) -> String) -> Self {
        let options = |options: &[StepOption]| {
            Vec::from_iter(options.iter().map(|option| StepOption {
                name: change(&option.name),
                value: option.value.as_deref().map(change),
            }))
        };
        match self {
            Self::Words(words) => Self::Words(change(words)),
            Self::Separator(separator) => Self::Separator(change(separator)),
            Self::Option(name) => Self::Option(change(name)),
            Self::Options(given) => Self::Options(options(given)),
            Self::Step(step) => Self::Step(Step {
                operation: change(&step.operation),
                arguments: step.arguments.iter().map(|word| change(word)).collect(),
                options: options(&step.options),
            }),
        }
    }
}

impl fmt::Display for Part {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Words(text) | Self::Separator(text) => f.write_str(text),
            Self::Step(step) => write!(f, "`{step}`"),
            Self::Option(name) => write!(f, "--{name}"),
            Self::Options(options) => {
                let options = Vec::from_iter(options.iter().map(ToString::to_string));
                write!(f, "`{}`", options.join(" "))
            }
        }
    }
}

/// The command, as a shell takes it.
impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "weft {}", self.operation)?;
        for argument in &self.arguments {
            write!(f, " {}", shell_word(argument))?;
        }
        self.options.iter().try_for_each(|option| write!(f, " {option}"))
    }
}

impl fmt::Display for StepOption {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = &self.name;
        match self.value.as_deref() {
            None => write!(f, "--{name}"),
            // The value of a switch is optional, so it must be attached.
            Some(value @ ("true" | "false")) => write!(f, "--{name}={value}"),
            Some(value) => write!(f, "--{name} {}", shell_word(value)),
        }
    }
}

/// Returns `text` as one word of a shell command, in quotes if it needs them.
#[must_use]
pub fn shell_word(text: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_.:/@%+,=…".contains(c);
    if !text.is_empty() && text.chars().all(is_plain) {
        return text.to_owned();
    }
    format!("'{}'", text.replace('\'', r"'\''"))
}
