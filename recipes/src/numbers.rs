//! The types of fencing tokens, session ids and epochs, so that the compiler keeps them apart.
//!
//! Protobuf messages store all three as `i64`. The traits below read them with their types, and a
//! message is written with the field `.0`.

use std::fmt;

use tenure_proto::job::Record;
use tenure_proto::mvccpb::KeyValue;
use tenure_proto::tenure::v1 as wire;

use crate::key::Hexadecimal;

/// A fencing token: the revision that created the holder key of a grant.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Token(pub i64);

/// The id of a session, which is also that of its lease. It is displayed in hexadecimal.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct SessionId(pub i64);

/// The number of a term within its election. The first term has epoch 1.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Epoch(pub i64);

impl Token {
    /// No grant has this token.
    pub const NONE: Token = Token(0);

    /// Returns the token of the grant that has this holder key.
    pub fn of(holder: &KeyValue) -> Token {
        Token(holder.create_revision)
    }

    /// Returns the revision of the grant.
    pub fn revision(self) -> i64 {
        self.0
    }
}

impl SessionId {
    /// The id in a request that names no session.
    pub const NONE: SessionId = SessionId(0);

    pub fn lease(self) -> i64 {
        self.0
    }

    /// Returns whether `session` is this one, or this is [`SessionId::NONE`], which selects any.
    pub(crate) fn selects(self, session: SessionId) -> bool {
        self == SessionId::NONE || self == session
    }

    /// Formats the id for keys, in an order that puts negative ids last.
    pub fn segment(self) -> Hexadecimal {
        Hexadecimal::of(self.0)
    }

    /// Reverses [`SessionId::segment`].
    pub fn from_segment(segment: &str) -> Option<SessionId> {
        Some(SessionId(u64::from_str_radix(segment, 16).ok()?.cast_signed()))
    }
}

impl Epoch {
    /// The epoch of an election that has had no term.
    pub const NONE: Epoch = Epoch(0);

    pub fn next(self) -> Epoch {
        Epoch(self.0 + 1)
    }

    /// Returns the epoch that is `terms` earlier, but at least [`Epoch::NONE`].
    pub fn back(self, terms: i64) -> Epoch {
        Epoch(self.0.saturating_sub(terms).max(0))
    }
}

impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Display for SessionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}", self.0)
    }
}

impl fmt::Display for Epoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Declares a trait whose method reads one field of each listed message.
macro_rules! reader {
    ($name:ident::$method:ident -> $number:ident { $($field:ident: $($message:ty),+;)+ }) => {
        pub trait $name {
            fn $method(&self) -> $number;
        }

        $($(impl $name for $message {
            fn $method(&self) -> $number {
                $number(self.$field)
            }
        })+)+
    };
}

reader!(HasToken::token -> Token {
    token: Record, wire::DeposeRequest, wire::ElectionProclaimRequest, wire::ElectionResignRequest,
        wire::ElectionTerm, wire::FinishJobRequest, wire::LockBroken, wire::LockGrant, wire::LockHolder,
        wire::Revocation;
});

reader!(HasSession::session -> SessionId {
    id: wire::Session;
    session: wire::Ended, wire::LockHolderId, wire::Registration, wire::RevocationRecord;
    session_id: wire::CampaignRequest, wire::Candidate, wire::LockHolder, wire::UpdateCandidateRequest,
        wire::WithdrawRequest;
    to_session_id: wire::Handover, wire::TransferRequest;
});

reader!(HasEpoch::epoch -> Epoch {
    epoch: wire::ElectionTerm, wire::Handover;
});
