//! Splits the template of a message into words and advice while Weft is compiled. `weft-message` documents and tests it.

use proc_macro2::{Ident, Span, TokenStream};
use quote::{format_ident, quote};
use syn::parse::{Parse, ParseStream};
use syn::{Expr, LitStr, Token};

/// The punctuation between two clauses.
const SEPARATORS: [&str; 2] = ["; ", ", or "];

/// Builds a `Message` from a template and positional arguments, as `format!` builds a `String`.
#[proc_macro]
pub fn message(input: proc_macro::TokenStream) -> proc_macro::TokenStream {
    let Input { template, arguments } = syn::parse_macro_input!(input);
    let mut expander = Expander {
        span: template.span(),
        next_position: 0,
        statements: Vec::new(),
        words: String::new(),
    };
    expander.template(&template.value());
    let statements = expander.statements;
    let names = (0..arguments.len()).map(positional);
    let built = built();
    quote!(match (#(&#arguments,)*) {
        (#(#names,)*) => {
            #[allow(unused_imports)]
            use ::weft_message::insertion::{AsParts as _, AsWords as _};
            let mut #built = ::weft_message::Message::default();
            #(#statements)*
            #built
        }
    })
    .into()
}

struct Input {
    template: LitStr,
    arguments: Vec<Expr>,
}

impl Parse for Input {
    fn parse(input: ParseStream<'_>) -> syn::Result<Self> {
        let template = input.parse()?;
        input.parse::<Option<Token![,]>>()?;
        let arguments = input.parse_terminated(Expr::parse, Token![,])?;
        Ok(Self {
            template,
            arguments: arguments.into_iter().collect(),
        })
    }
}

fn built() -> Ident {
    Ident::new("built", Span::mixed_site())
}

fn positional(position: usize) -> Ident {
    format_ident!("argument_{position}", span = Span::mixed_site())
}

struct Expander {
    /// The template's span, in which captured variables are resolved.
    span: Span,
    next_position: usize,
    statements: Vec<TokenStream>,
    /// Literal text that no statement adds yet.
    words: String,
}

impl Expander {
    fn template(&mut self, template: &str) {
        let mut rest = template;
        let mut is_quoted = false;
        while let Some(character) = rest.chars().next() {
            let before = &template[..template.len() - rest.len()];
            let begins_word = !is_quoted && (before.is_empty() || before.ends_with([' ', '(']));
            let code = rest.strip_prefix('`').filter(|_| !is_quoted);
            let code = code.and_then(|code| Some(code.split_once('`')?.0));
            let read = if let Some(command) = code.and_then(|code| code.strip_prefix("weft ")) {
                self.step(command);
                command.len() + "`weft `".len()
            } else if let Some(flags) = code.filter(|code| leading_flag(code).is_some()) {
                let options = self.options(&Vec::from_iter(flags.split(' ')));
                self.push(&quote!(Options(#options)));
                flags.len() + 2
            } else if let Some(flag) = leading_flag(rest).filter(|_| begins_word) {
                self.push(&quote!(Option(#flag.into())));
                flag.len() + 2
            } else if let Some(separator) = SEPARATORS.iter().find(|known| rest.starts_with(**known)) {
                self.push(&quote!(Separator(#separator.into())));
                separator.len()
            } else if rest.starts_with("{{") || rest.starts_with("}}") {
                self.words.push(character);
                2
            } else if let Some((placeholder, _)) =
                rest.strip_prefix('{').and_then(|rest| rest.split_once('}'))
            {
                self.insert(placeholder);
                placeholder.len() + 2
            } else {
                is_quoted ^= character == '`';
                self.words.push(character);
                character.len_utf8()
            };
            rest = &rest[read..];
        }
        self.end_words();
    }

    fn end_words(&mut self) {
        if !self.words.is_empty() {
            let words = std::mem::take(&mut self.words);
            self.push(&quote!(Words(#words.into())));
        }
    }

    fn push(&mut self, part: &TokenStream) {
        self.end_words();
        let built = built();
        self.statements
            .push(quote!(#built.push(::weft_message::Part::#part);));
    }

    /// Returns the variable of a placeholder, and the placeholder without the variable.
    fn resolve(&mut self, placeholder: &str) -> (Ident, String) {
        let (name, format) = placeholder.split_once(':').unwrap_or((placeholder, ""));
        let variable = match name.parse() {
            Ok(position) => positional(position),
            Err(_) if name.is_empty() => {
                self.next_position += 1;
                positional(self.next_position - 1)
            }
            Err(_) => Ident::new(name, self.span),
        };
        (variable, format!("{{:{format}}}"))
    }

    fn insert(&mut self, placeholder: &str) {
        let (variable, format) = self.resolve(placeholder);
        if placeholder.contains(':') {
            return self.push(&quote!(Words(::std::format!(#format, #variable))));
        }
        self.end_words();
        let built = built();
        self.statements
            .push(quote!((&::weft_message::insertion::Value(&#variable)).insert_into(&mut #built);));
    }

    /// Returns the expression for one word of a command.
    fn word(&mut self, word: &str) -> TokenStream {
        let mut pieces = word.split('{');
        let mut template = pieces.next().unwrap_or_default().to_owned();
        let mut variables = Vec::new();
        for (placeholder, literal) in pieces.filter_map(|piece| piece.split_once('}')) {
            let (variable, format) = self.resolve(placeholder);
            template += &(format + literal);
            variables.push(variable);
        }
        if variables.is_empty() {
            quote!(::std::string::String::from(#template))
        } else {
            quote!(::std::format!(#template, #(#variables),*))
        }
    }

    fn step(&mut self, command: &str) {
        let words = Vec::from_iter(command.split(' '));
        let flags_at = words.iter().position(|word| leading_flag(word).is_some());
        let (plain, flags) = words.split_at(flags_at.unwrap_or(words.len()));
        // The first word may be a placeholder for a noun. The arguments are placeholders, or stand in capitals.
        let is_keyword = |word: &&&str| word.chars().all(|c| c.is_ascii_lowercase() || c == '-');
        let (operation, arguments) = plain.split_at(1 + plain[1..].iter().take_while(is_keyword).count());
        let operation = self.word(&operation.join(" "));
        let arguments = Vec::from_iter(arguments.iter().map(|word| self.word(word)));
        let options = self.options(flags);
        self.push(&quote!(Step(::weft_message::Step {
            operation: #operation,
            arguments: ::std::vec![#(#arguments),*],
            options: #options,
        })));
    }

    fn options(&mut self, words: &[&str]) -> TokenStream {
        let mut options = Vec::new();
        let mut words = words.iter().peekable();
        while let Some(word) = words.next() {
            let name = leading_flag(word).unwrap_or_else(|| panic!("`{word}` must stand before the flags"));
            let attached = word.split_once('=').map(|(_, value)| value);
            let value = attached.or_else(|| words.next_if(|word| leading_flag(word).is_none()).copied());
            let value = match value.map(|value| self.word(value)) {
                Some(value) => quote!(::std::option::Option::Some(#value)),
                None => quote!(::std::option::Option::None),
            };
            options.push(quote!(::weft_message::StepOption { name: #name.into(), value: #value }));
        }
        quote!(::std::vec![#(#options),*])
    }
}

/// Returns the flag with which `text` begins, without its dashes.
fn leading_flag(text: &str) -> Option<&str> {
    let rest = text.strip_prefix("--")?;
    let flag = rest.split(|c: char| !c.is_ascii_lowercase() && c != '-').next()?;
    flag.starts_with(|c: char| c.is_ascii_lowercase()).then_some(flag)
}
