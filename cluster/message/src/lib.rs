//! Messages for users, whose cause and advice are data.
//!
//! [`message!`] is used like `format!`. The compiler splits the template into [`Part`]s, so no program reads a sentence,
//! and an inserted value never becomes advice:
//!
//! | in the template | becomes |
//! |---|---|
//! | `` `weft pool set {name} --quota` `` | a [`Step`]: an operation with its arguments and options |
//! | `--force`, or `` `--format raw` `` | options of the request that the message replies to |
//! | `; ` and `, or ` | the end of a clause. A front end leaves out a clause whose options it lacks |
//!
//! A message is displayed in the terms of the command line. Other front ends render it in their own [`Terms`].
//!
//! ```
//! use weft_message::{Reason, message};
//!
//! let pool = "fast";
//! let full = message!("pool {pool} is full; run `weft pool set {pool} --quota`").because(Reason::NoRoom {
//!     pool: Some(pool.to_owned()),
//! });
//! assert_eq!(full.steps().next().unwrap().operation, "pool set");
//! ```

mod part;
mod reason;
#[cfg(test)]
mod tests;
pub mod wording;

use std::borrow::Cow;
use std::fmt;

use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

pub use part::{Part, Step, StepOption, shell_word};
pub use reason::Reason;
pub use weft_message_macro::message;

extern crate self as weft_message;

/// The separator before which a message states a fact, and after which it may advise.
const FULL_STOP: &str = "; ";

/// Most characters of one word that [`shorten`] keeps. An NQN has up to 223.
const WORD_MAX: usize = 300;
/// Most characters of one text that [`shorten`] keeps.
const TEXT_MAX: usize = 3000;

/// A text for users, with its advice and its cause as data.
///
/// Serde sees only the displayed text. [`Message::encode`] keeps the data too.
#[derive(Clone, Debug, Default)]
pub struct Message {
    /// The parts in the terms of the command line.
    text: String,
    parts: Vec<Part>,
    reason: Option<Box<Reason>>,
}

/// How a front end names what a message advises.
pub trait Terms {
    /// Returns the text for `step`, or `None` if the front end's users need the command line for it.
    fn step(&self, step: &Step) -> Option<String>;

    /// Returns the name of the request's option, or `None` if the request has no such option or no such value.
    fn option(&self, name: &str, value: Option<&str>) -> Option<String>;
}

impl Message {
    /// Sets the cause, which programs match.
    #[must_use]
    pub fn because(mut self, reason: Reason) -> Self {
        self.reason = Some(Box::new(reason));
        self
    }

    /// Returns the cause of this message, or that of the first message that was inserted into it.
    #[must_use]
    pub fn reason(&self) -> Option<&Reason> {
        self.reason.as_deref()
    }

    /// Returns the message in the terms of the command line.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// Returns the words and the advice, in order.
    #[must_use]
    pub fn parts(&self) -> &[Part] {
        &self.parts
    }

    /// Returns the operations that the message advises.
    pub fn steps(&self) -> impl Iterator<Item = &Step> {
        self.parts.iter().filter_map(|part| match part {
            Part::Step(step) => Some(step),
            _ => None,
        })
    }

    /// Appends one part.
    pub fn push(&mut self, mut part: Part) {
        if let Part::Words(words) = &mut part {
            wording::reword(words);
        }
        self.text += &part.to_string();
        match (self.parts.last_mut(), part) {
            (_, Part::Words(words)) if words.is_empty() => {}
            (Some(Part::Words(last)), Part::Words(words)) => *last += &words,
            (_, part) => self.parts.push(part),
        }
    }

    /// Returns `messages` with `separator` between them.
    pub fn join(messages: impl IntoIterator<Item = impl Into<Self>>, separator: &Self) -> Self {
        let mut joined = Self::default();
        for (index, message) in messages.into_iter().enumerate() {
            if index > 0 {
                joined += separator;
            }
            joined += &message.into();
        }
        joined
    }

    /// Returns an error and its sources as one message. Those that are messages keep their data.
    #[must_use]
    pub fn of_error(error: &(dyn std::error::Error + 'static)) -> Self {
        let chain = std::iter::successors(Some(error), |error| error.source());
        let messages = chain.map(|error| {
            let known = error.downcast_ref::<Self>().cloned();
            known.unwrap_or_else(|| error.to_string().into())
        });
        Self::join(messages, &": ".into())
    }

    /// Returns the message with `change` applied to all text that may come from a user or a peer.
    #[must_use]
    pub fn map_text(&self, change: impl Fn(&str) -> String) -> Self {
        let mut changed = Self::from_iter(self.parts.iter().map(|part| part.map_text(&change)));
        changed.reason = self.reason().map(|reason| Box::new(reason.map_text(change)));
        changed
    }

    /// Returns what the message states, and the advice that follows: the sentences from the first one that names an
    /// operation or an option. The first sentence always belongs to the statement.
    #[must_use]
    pub fn split_advice(&self) -> (Self, Self) {
        let is_stop = |part: &Part| matches!(part, Part::Separator(separator) if separator == FULL_STOP);
        let later = self
            .parts
            .iter()
            .enumerate()
            .skip_while(|(_, part)| !is_stop(part));
        let advised = later.into_iter().find(|(_, part)| part.is_advice());
        let stop = advised.and_then(|(index, _)| self.parts[..index].iter().rposition(is_stop));
        let (statement, advice) = self.parts.split_at(stop.unwrap_or(self.parts.len()));
        (
            statement.iter().cloned().collect(),
            advice.iter().skip(1).cloned().collect(),
        )
    }

    /// Renders a statement in a front end's terms. The first clause always stays.
    #[must_use]
    pub fn statement_in(&self, terms: &dyn Terms) -> String {
        self.render(terms, true)
    }

    /// Renders advice in a front end's terms. The result is empty if its users can follow no clause.
    #[must_use]
    pub fn advice_in(&self, terms: &dyn Terms) -> String {
        self.render(terms, false)
    }

    fn render(&self, terms: &dyn Terms, keeps_first: bool) -> String {
        let mut text = String::new();
        let mut separator = "";
        let clauses = self.parts.chunk_by(|_, next| !matches!(next, Part::Separator(_)));
        for (index, mut clause) in clauses.enumerate() {
            if let [Part::Separator(own), rest @ ..] = clause {
                // A clause that is left out passes its separator on, so that "A; B, or C" becomes "A; C".
                if separator != FULL_STOP {
                    separator = own;
                }
                clause = rest;
            }
            let rendered = Vec::from_iter(clause.iter().map(|part| part.render(terms)));
            if rendered.contains(&None) && !(keeps_first && index == 0) {
                continue;
            }
            if !text.is_empty() {
                text += separator;
            }
            separator = "";
            for (rendered, part) in rendered.into_iter().zip(clause) {
                text += &rendered.unwrap_or_else(|| part.to_string());
            }
        }
        text
    }

    /// Returns the message with its data, for another process.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(&(&self.parts, &self.reason)).expect("parts and reasons have only text keys")
    }

    /// Reads the result of [`Self::encode`]. Returns `None` for anything else, such as a cause of a later release.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (parts, reason): (Vec<Part>, _) = serde_json::from_slice(bytes).ok()?;
        Some(Self {
            reason,
            ..Self::from_iter(parts)
        })
    }
}

/// Leaves out the middle of each very long word and of a very long text, so that an error does not repeat bad input.
#[must_use]
pub fn shorten(text: &str) -> String {
    let words = Vec::from_iter(text.split(' ').map(|word| without_middle(word, WORD_MAX)));
    without_middle(&words.join(" "), TEXT_MAX).into_owned()
}

fn without_middle(text: &str, characters_max: usize) -> Cow<'_, str> {
    let mut starts = text.char_indices().map(|(start, _)| start);
    let head = starts.nth(characters_max / 2);
    match head.zip(starts.nth_back(characters_max / 2 - 1)) {
        Some((head, tail)) => format!("{}…{}", &text[..head], &text[tail..]).into(),
        None => text.into(),
    }
}

impl fmt::Display for Message {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.text.fmt(f)
    }
}

impl std::error::Error for Message {}

impl std::ops::Deref for Message {
    type Target = str;

    fn deref(&self) -> &str {
        &self.text
    }
}

/// Appends `other`, and takes its cause unless this message has one.
impl std::ops::AddAssign<&Self> for Message {
    fn add_assign(&mut self, other: &Self) {
        other.parts.iter().for_each(|part| self.push(part.clone()));
        self.reason = self.reason.take().or_else(|| other.reason.clone());
    }
}

impl AsRef<Self> for Message {
    fn as_ref(&self) -> &Self {
        self
    }
}

/// Messages are equal if they are displayed alike, so that a message equals its serialized copy.
impl PartialEq for Message {
    fn eq(&self, other: &Self) -> bool {
        self.text == other.text
    }
}

impl Eq for Message {}

impl PartialEq<str> for Message {
    fn eq(&self, other: &str) -> bool {
        self.text == other
    }
}

impl PartialEq<&str> for Message {
    fn eq(&self, other: &&str) -> bool {
        self.text == *other
    }
}

impl FromIterator<Part> for Message {
    fn from_iter<I: IntoIterator<Item = Part>>(parts: I) -> Self {
        let mut message = Self::default();
        parts.into_iter().for_each(|part| message.push(part));
        message
    }
}

/// Plain words, in which nothing counts as advice.
impl From<String> for Message {
    fn from(words: String) -> Self {
        Self::from_iter([Part::Words(words)])
    }
}

impl From<&String> for Message {
    fn from(words: &String) -> Self {
        words.clone().into()
    }
}

impl From<&str> for Message {
    fn from(words: &str) -> Self {
        words.to_owned().into()
    }
}

impl From<Step> for Message {
    fn from(step: Step) -> Self {
        Self::from_iter([Part::Step(step)])
    }
}

/// The text alone, for a field that is stored or only shown.
impl From<Message> for String {
    fn from(message: Message) -> Self {
        message.text
    }
}

impl From<&Self> for Message {
    fn from(message: &Self) -> Self {
        message.clone()
    }
}

impl Serialize for Message {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.text.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Message {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer).map(Self::from)
    }
}

impl JsonSchema for Message {
    fn inline_schema() -> bool {
        true
    }

    fn schema_name() -> Cow<'static, str> {
        String::schema_name()
    }

    fn json_schema(generator: &mut SchemaGenerator) -> Schema {
        String::json_schema(generator)
    }
}

/// How [`message!`] inserts a value. Method lookup prefers [`AsParts`](insertion::AsParts), which needs one reference less.
pub mod insertion {
    use super::{Message, Part, fmt};

    /// The value of a placeholder.
    pub struct Value<'a, T: ?Sized>(pub &'a T);

    /// Inserts a message with its data.
    pub trait AsParts {
        /// Appends the value to `message`.
        fn insert_into(&self, message: &mut Message);
    }

    impl<T: AsRef<Message> + ?Sized> AsParts for Value<'_, T> {
        fn insert_into(&self, message: &mut Message) {
            *message += self.0.as_ref();
        }
    }

    /// Inserts any other value as plain words.
    pub trait AsWords {
        /// Appends the value to `message`.
        fn insert_into(&self, message: &mut Message);
    }

    impl<T: fmt::Display + ?Sized> AsWords for &Value<'_, T> {
        fn insert_into(&self, message: &mut Message) {
            message.push(Part::Words(self.0.to_string()));
        }
    }
}
