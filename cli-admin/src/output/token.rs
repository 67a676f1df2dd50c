//! The token that `lookup` and `explain` name on a token ring.

use std::fmt;

use serde::Serialize;

use super::render::Hex64;

/// The token at which a slot's walk starts, and its node, which owns the slot once the ring has settled.
#[derive(Debug, Serialize)]
pub struct TokenView {
    /// The token's position in the hash space.
    pub token: Hex64,
    /// The node that has the token.
    pub token_node: String,
}

impl fmt::Display for TokenView {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of {}", self.token, self.token_node)
    }
}
