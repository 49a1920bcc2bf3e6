//! The content of log entries: an encoded `LogPayload`. Its layout only gains fields.

use std::{fmt, io};

use bytes::{BufMut, Bytes};
use prost::Message;
use tenure_disk::wal::LogId;
use tenure_proto::internal::{Command, LogPayload, Membership, log_payload};
use tenure_state::ProposalId;

/// First byte of an encoded `LogPayload` that holds a command: field 2, length-delimited.
const COMMAND_TAG: u8 = 0x12;

/// The content of a log entry.
#[derive(Clone, Debug, PartialEq)]
pub enum Payload {
    /// Nothing. A new leader begins its term with such an entry.
    Blank,
    Membership(Membership),
    /// Not decoded yet, because most entries are only passed on.
    Command(Proposal),
}

impl Payload {
    /// Decodes the entry `id`.
    ///
    /// # Errors
    /// The entry is damaged, or a newer version wrote it.
    pub fn decode(id: LogId, bytes: Bytes) -> io::Result<Payload> {
        if Proposal::is_command(&bytes) {
            return Ok(Payload::Command(Proposal(bytes)));
        }

        let payload = LogPayload::decode(bytes).map_err(|error| decode_error(id, &error.to_string()))?;
        match payload.kind {
            Some(log_payload::Kind::Blank(_)) => Ok(Payload::Blank),
            Some(log_payload::Kind::Membership(membership)) => Ok(Payload::Membership(membership)),
            // A valid command starts with `COMMAND_TAG` and was handled above.
            Some(log_payload::Kind::Command(_)) | None => {
                Err(decode_error(id, "the payload is empty or of an unknown kind"))
            }
        }
    }

    pub fn encode(self) -> Bytes {
        let kind = match self {
            Payload::Command(proposal) => return proposal.0,
            Payload::Blank => log_payload::Kind::Blank(true),
            Payload::Membership(membership) => log_payload::Kind::Membership(membership),
        };
        LogPayload { kind: Some(kind), ..LogPayload::default() }.encode_to_vec().into()
    }
}

fn decode_error(id: LogId, reason: &str) -> io::Error {
    let text = format!(
        "cannot decode log entry {} (term {}): {reason}; a newer version may have written it",
        id.index, id.term
    );
    io::Error::new(io::ErrorKind::InvalidData, text)
}

/// The end of an encoded proposal that has a [`ProposalId`]. The leader reads this part without
/// decoding the rest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProposalTrailer {
    /// The member that waits for the outcome. Never 0.
    pub member: u64,
    pub number: u64,
}

/// Tags of an id's fields in an encoded `LogPayload`, each followed by eight bytes: run, floor,
/// member, number.
const ID_TAGS: [u8; 4] = [0x31, 0x39, 0x21, 0x29];

impl ProposalTrailer {
    /// Maximum number of bytes that an id adds to a proposal.
    pub const ID_BYTES: usize = 36;
    /// Number of bytes of a trailer.
    const BYTES: usize = 18;

    /// Appends the fields of `id` to an encoded proposal, which must not have an id yet.
    pub fn append_id(id: ProposalId, proposal: &mut Vec<u8>) {
        let values = [id.run, id.floor, id.member, id.number];
        for (tag, value) in ID_TAGS.into_iter().zip(values) {
            proposal.put_u8(tag);
            proposal.put_u64_le(value);
        }
    }

    /// Decodes the trailer at the end of an encoded proposal. Returns `None` if there is none.
    pub fn decode(proposal: &[u8]) -> Option<ProposalTrailer> {
        let trailer: &[u8; ProposalTrailer::BYTES] = proposal.last_chunk()?;
        let (member, number) = trailer.split_at(ProposalTrailer::BYTES / 2);

        let [.., member_tag, number_tag] = ID_TAGS;
        // Each field is a tag byte followed by a little-endian `u64`.
        let decode =
            |field: &[u8], tag: u8| field.strip_prefix(&[tag])?.try_into().ok().map(u64::from_le_bytes);
        Some(ProposalTrailer { member: decode(member, member_tag)?, number: decode(number, number_tag)? })
    }
}

/// An encoded `LogPayload` that holds a command.
#[derive(Clone, PartialEq, Eq)]
pub struct Proposal(pub Bytes);

impl Proposal {
    pub fn new(command: Command) -> Proposal {
        Proposal(Proposal::encode(command, 0).into())
    }

    /// Encodes a proposal without a trailer. The vector has capacity for `extra_capacity` more
    /// bytes.
    pub fn encode(command: Command, extra_capacity: usize) -> Vec<u8> {
        let payload = LogPayload { kind: Some(log_payload::Kind::Command(command)), ..LogPayload::default() };
        let mut bytes = Vec::with_capacity(payload.encoded_len() + extra_capacity);
        // Unlike `encode`, this does not compute the length again.
        payload.encode_raw(&mut bytes);
        bytes
    }

    /// Returns whether an encoded `LogPayload` holds a command, judging by its first tag.
    pub fn is_command(bytes: &[u8]) -> bool {
        bytes.first() == Some(&COMMAND_TAG)
    }

    /// Decodes the command and its optional proposal id. `index` is used only in the error.
    ///
    /// # Errors
    /// The command is unknown to this version. It must not be skipped, or replicas would diverge.
    pub fn command(&self, index: u64) -> io::Result<(Command, Option<ProposalId>)> {
        self.try_decode().ok_or_else(|| {
            let text = format!(
                "log entry {index} contains a command that this version does not know; upgrade this member"
            );
            io::Error::new(io::ErrorKind::InvalidData, text)
        })
    }

    /// Decodes the command and its optional proposal id. Returns `None` if the payload is malformed
    /// or is not a command that this version knows.
    fn try_decode(&self) -> Option<(Command, Option<ProposalId>)> {
        let payload = LogPayload::decode(self.0.clone()).ok()?;
        // Member 0 is the protobuf default, and means that the proposal has no id.
        let id = (payload.proposal_member != 0).then_some(ProposalId {
            member: payload.proposal_member,
            run: payload.proposal_run,
            number: payload.proposal_number,
            floor: payload.proposal_floor,
        });

        match payload.kind? {
            // An operation from a newer version decodes as `None`.
            log_payload::Kind::Command(command) if command.operation.is_some() => Some((command, id)),
            log_payload::Kind::Command(_)
            | log_payload::Kind::Blank(_)
            | log_payload::Kind::Membership(_) => None,
        }
    }
}

impl fmt::Debug for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "command of {} bytes", self.0.len())
    }
}

impl fmt::Display for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use tenure_proto::etcdserverpb::PutRequest;
    use tenure_proto::internal::command::Operation;

    use super::*;

    fn encoded(extra_capacity: usize) -> Vec<u8> {
        let put = PutRequest { key: "key".into(), value: "value".into(), ..PutRequest::default() };
        Proposal::encode(
            Command { operation: Some(Operation::Put(put)), ..Command::default() },
            extra_capacity,
        )
    }

    #[test]
    fn proposal_id_and_trailer_round_trip() {
        let id = ProposalId { member: 0x0102_0304_0506_0708, run: 7, number: u64::MAX - 1, floor: 9 };
        let mut bytes = encoded(ProposalTrailer::ID_BYTES);
        let capacity = bytes.capacity();

        ProposalTrailer::append_id(id, &mut bytes);

        assert_eq!((bytes.len(), bytes.capacity()), (capacity, capacity), "the id fits without reallocation");
        assert_eq!(
            ProposalTrailer::decode(&bytes),
            Some(ProposalTrailer { member: id.member, number: id.number })
        );
        assert!(Proposal::is_command(&bytes));
        let (command, decoded_id) = Proposal(bytes.into()).command(1).expect("the proposal decodes");
        assert_matches!(command.operation, Some(Operation::Put(put)) if put.value == "value");
        assert_eq!(decoded_id, Some(id));
    }

    #[test]
    fn id_without_run_in_an_old_log_decodes() {
        let id = ProposalId { member: 3, run: 0, number: 4, floor: 0 };
        let mut bytes = encoded(0);
        bytes.extend([0x21, 3, 0, 0, 0, 0, 0, 0, 0, 0x29, 4, 0, 0, 0, 0, 0, 0, 0]);

        assert_eq!(Proposal(bytes.into()).command(1).expect("the proposal decodes").1, Some(id));
    }

    #[test]
    fn command_without_id_has_no_trailer() {
        let bytes = encoded(0);
        assert_eq!(ProposalTrailer::decode(&bytes), None);
        assert_eq!(Proposal(bytes.into()).command(1).expect("the proposal decodes").1, None);
        assert_eq!(ProposalTrailer::decode(&[]), None);
    }
}
