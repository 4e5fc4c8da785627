//! Generates the types, the parser and the formatter of the directives from their table.

use super::Directive;
use crate::plan::{Words, with_expected};

/// The arguments of a directive: the words after its keyword.
pub(super) trait Arguments: Sized {
    fn parse(words: &mut Words<'_>) -> Result<Self, String>;

    /// Formats the arguments. An omitted one is empty.
    fn format(&self) -> Vec<String>;
}

/// The type of the directives with one keyword.
pub(crate) trait DirectiveType: Into<Directive> + 'static {
    const KEYWORD: &'static str;
    const FORMS: &'static [&'static str];

    /// Returns the directive if it has this type.
    fn select(directive: &Directive) -> Option<&Self>;
}

/// Each row lists a keyword, the forms of its arguments, and a type. Fields in braces declare that
/// type, each with the method of [`Words`] that parses it. Brackets add an optional last word. A
/// type without fields is declared elsewhere, and implements [`Arguments`].
macro_rules! directives {
    ($(
        $(#[$doc:meta])* $keyword:literal [$($form:literal),+] $name:ident $({ $($fields:tt)* })?;
    )*) => {
        /// A line of a plan that adds a workload, a check, or a fault without a fixed time.
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub(crate) enum Directive {
            $($name($name),)*
        }

        impl Directive {
            pub(super) const FORMS: &[&str] = &[$($(concat!($keyword, $form)),+),*];

            /// Returns `None` if no directive has this keyword.
            fn parse_arguments(
                keyword: &str,
                words: &mut $crate::plan::Words<'_>,
            ) -> Option<Result<Self, String>> {
                match keyword {
                    $($keyword => Some(syntax::Arguments::parse(words).map(Self::$name)),)*
                    _ => None,
                }
            }
        }

        impl std::fmt::Display for Directive {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                let (keyword, mut words) = match self {
                    $(Self::$name(arguments) => ($keyword, syntax::Arguments::format(arguments)),)*
                };
                words.retain(|word| !word.is_empty());
                f.write_str(keyword)?;
                words.iter().try_for_each(|word| write!(f, " {word}"))
            }
        }

        $(
            syntax::declare_arguments! { $(#[$doc])* $name $({ $($fields)* })? }

            impl From<$name> for Directive {
                fn from(arguments: $name) -> Self {
                    Self::$name(arguments)
                }
            }

            impl DirectiveType for $name {
                const KEYWORD: &'static str = $keyword;
                const FORMS: &'static [&'static str] = &[$(concat!($keyword, $form)),+];

                fn select(directive: &Directive) -> Option<&Self> {
                    match directive {
                        Directive::$name(arguments) => Some(arguments),
                        _ => None,
                    }
                }
            }
        )*
    };
}

/// Declares the type of one row of [`directives!`].
macro_rules! declare_arguments {
    ($name:ident) => {};
    ($(#[$doc:meta])* $name:ident {
        $($(#[$field_doc:meta])* $field:ident: $type:ty = $read:ident($($limit:expr),*),)*
        $([$flag:ident: $word:literal])?
    }) => {
        $(#[$doc])*
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub(crate) struct $name {
            $($(#[$field_doc])* pub(crate) $field: $type,)*
            $(pub(crate) $flag: bool,)?
        }

        impl syntax::Arguments for $name {
            fn parse(_words: &mut $crate::plan::Words<'_>) -> Result<Self, String> {
                Ok(Self { $($field: _words.$read($($limit),*)?,)* $($flag: _words.flag($word),)? })
            }

            fn format(&self) -> Vec<String> {
                vec![
                    $($crate::plan::fault_text::Written::written(&self.$field),)*
                    $(if self.$flag { $word } else { "" }.to_owned(),)?
                ]
            }
        }
    };
}

pub(super) use {declare_arguments, directives};

/// Checks the part of a directive that only its workload can judge.
pub(crate) type Validate = fn(&Directive) -> Result<(), String>;

impl Directive {
    /// Parses a line. Returns `None` if it does not start with the keyword of a directive.
    pub(crate) fn parse(line: &str, validate: Validate) -> Option<Result<Self, String>> {
        let mut words = Words(line.split_whitespace());
        let parsed = Self::parse_arguments(words.0.next()?, &mut words)?;
        let checked = parsed.and_then(|directive| {
            words.end()?;
            validate(&directive)?;
            Ok(directive)
        });
        Some(checked.map_err(|reason| with_expected(&reason, "", &expected_forms(line))))
    }

    /// Parses a line that the simulator itself has drawn.
    pub(crate) fn drawn(line: &str) -> Self {
        match Self::parse(line, |_| Ok(())) {
            Some(Ok(directive)) => directive,
            Some(Err(reason)) => panic!("the drawn line `{line}` is invalid: {reason}"),
            None => panic!("the drawn line `{line}` is not a directive"),
        }
    }
}

/// The forms with the line's keyword. Those that share another word with it are preferred.
fn expected_forms(line: &str) -> Vec<&'static str> {
    let words: Vec<_> = line.split_whitespace().take(4).collect();
    let has_keyword = |form: &&str| form.split(' ').next() == words.first().copied();
    let shares_word =
        |form: &&str| form.split([' ', '|']).skip(1).any(|word| words.contains(&word));
    let all: Vec<_> = Directive::FORMS.iter().copied().filter(has_keyword).collect();
    let preferred: Vec<_> = all.iter().copied().filter(shares_word).collect();
    if preferred.is_empty() { all } else { preferred }
}
