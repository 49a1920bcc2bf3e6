//! The RPCs of the client port as an enum. It is generated from the `.proto` files, so a `match`
//! on it stops compiling when an RPC is added.

// The generated functions have one line per RPC.
#![allow(clippy::too_many_lines)]

include!(concat!(env!("OUT_DIR"), "/rpcs.rs"));

/// The declaration of an RPC.
#[derive(Debug)]
pub struct Signature {
    /// `/SERVICE/NAME`.
    pub path: &'static str,
    /// The service's name with its package.
    pub service: &'static str,
    pub name: &'static str,
    /// The full name of the request message.
    pub input: &'static str,
    pub client_streaming: bool,
    pub server_streaming: bool,
}

impl Signature {
    pub fn is_unary(&self) -> bool {
        !self.client_streaming && !self.server_streaming
    }
}

impl Rpc {
    /// All RPCs. The index of each is `rpc as usize`.
    pub const ALL: &[Rpc] = ALL;

    pub fn signature(self) -> &'static Signature {
        &SIGNATURES[self as usize]
    }

    /// Returns the RPC with this gRPC path.
    pub fn from_path(path: &str) -> Option<Rpc> {
        by_path(path)
    }

    /// Returns the RPC that the JSON gateway serves at this path.
    pub fn from_http_path(path: &str) -> Option<Rpc> {
        by_http_path(path)
    }
}
