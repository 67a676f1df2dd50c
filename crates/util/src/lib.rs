//! Helpers that both servers and clients need. Internal: this crate has no stable API.

mod backoff;
mod checksum;
pub mod clock;
#[cfg(feature = "text")]
pub mod csv;
mod file;
pub mod hints;
mod host;
mod limited;
mod number;
mod pacer;
#[cfg(target_os = "linux")]
mod page_cache;
mod private;
mod suggest;
#[cfg(feature = "text")]
mod text;

pub use backoff::Backoff;
pub use checksum::{fails_checksum, with_checksum};
pub use file::{drop_unwritten, sync_directory, write_atomically};
pub use host::is_own_address;
pub use limited::{read_file_limited, read_limited};
pub use number::grouped;
pub use pacer::Pacer;
pub use private::{close_to_others, create_private_dir};
pub use suggest::nearest_key;
#[cfg(feature = "text")]
pub use text::{decode_text, read_text, read_toml_text, toml_text};
