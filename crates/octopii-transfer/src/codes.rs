//! Enums whose variants have a number in the formats, and a text for people.

/// Declares such an enum. A row has the variant, its number and its text. `Other` stands for the
/// numbers of later versions.
macro_rules! codes {
    ($(#[$attribute:meta])* $name:ident {
        $($(#[$doc:meta])* $variant:ident = $code:literal: $text:literal,)*
    }) => {
        $(#[$attribute])*
        #[non_exhaustive]
        pub enum $name {
            $($(#[$doc])* $variant,)*
            /// A code that this version does not know.
            Other(u16),
        }

        impl $name {
            /// Returns the number that `formats/` lists.
            #[doc(hidden)]
            pub fn to_u16(self) -> u16 {
                match self {
                    $(Self::$variant => $code,)*
                    Self::Other(code) => code,
                }
            }

            /// Converts a number of the formats.
            #[doc(hidden)]
            pub fn from_u16(code: u16) -> Self {
                match code {
                    $($code => Self::$variant,)*
                    _ => Self::Other(code),
                }
            }
        }

        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                match self {
                    $(Self::$variant => f.write_str($text),)*
                    Self::Other(code) => write!(f, "failure code {code}"),
                }
            }
        }
    };
}
pub(crate) use codes;
