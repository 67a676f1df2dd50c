//! Closed sets of words that the CLI prints, in tables and in JSON.

/// Defines an enum whose variants are displayed and serialized as the given words.
macro_rules! labels {
    ($(#[$meta:meta])* $visibility:vis enum $type:ident { $($variant:ident = $word:literal,)* }) => {
        $(#[$meta])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize)]
        $visibility enum $type {
            $(#[doc = concat!("`", $word, "`.")] #[serde(rename = $word)] $variant,)*
        }

        impl std::fmt::Display for $type {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.pad(match self {
                    $(Self::$variant => $word,)*
                })
            }
        }
    };
}

pub(crate) use labels;
