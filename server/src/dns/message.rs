//! Decodes queries and encodes responses with hickory-proto, and applies the rules for EDNS
//! (RFC 6891) and for truncation (RFC 2181, section 9).
//!
//! Responses are written record by record instead of with `Message::to_vec`. That function reports
//! truncation when only additional records are left out, and compresses only the first 120 names,
//! which would halve the number of addresses in a large response.

use std::collections::BTreeMap;
use std::net::IpAddr;

use hickory_proto::ProtoError;
use hickory_proto::op::{
    Edns, Header, HeaderCounts, Message, MessageType, Metadata, OpCode, Query, ResponseCode,
};
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType};
use hickory_proto::serialize::binary::{BinDecodable, BinDecoder, BinEncodable, BinEncoder};

/// Maximum payload of a UDP datagram.
const UDP_BYTES_MAX: u16 = 65_507;
/// Size of the UDP queries that this server offers to receive.
const ADVERTISED_BYTES: u16 = 1_232;

const HEADER_BYTES: usize = 12;
/// Size of an OPT record without options.
const OPT_BYTES: u16 = 11;
/// Size of a record before its data: name pointer, type, class, TTL and length.
const RECORD_HEADER_BYTES: usize = 12;
/// Size of the priority, weight and port that precede the target of an SRV record.
const SRV_NUMBERS_BYTES: usize = 6;
/// The two bits that mark a name as a compression pointer. The other 14 are an offset.
const POINTER: u16 = 0xc000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transport {
    Udp,
    Tcp,
}

/// A query with exactly one question.
pub struct Request {
    metadata: Metadata,
    question: Query,
    /// The OPT record for the response, if the query has one.
    edns: Option<Edns>,
    /// Maximum size of the response without its OPT record.
    bytes_max: u16,
}

/// The content of a response.
#[derive(Default)]
pub struct Response {
    pub code: ResponseCode,
    /// Records of the queried name. They must fit; see [`Request::take_fitting`].
    pub answers: Vec<RData>,
    /// TTL of the answers and the additional records.
    pub ttl_s: u32,
    /// Some answers did not fit, so the client should retry over TCP.
    pub is_truncated: bool,
    pub authority: Option<Record>,
    /// Addresses of SRV targets. Each set is sent whole, or omitted if it does not fit.
    pub additional: Vec<(Name, Vec<IpAddr>)>,
}

impl Response {
    pub fn empty(code: ResponseCode) -> Response {
        Response { code, ..Response::default() }
    }

    pub fn with_answers(answers: Vec<RData>, ttl_s: u32) -> Response {
        Response { answers, ttl_s, ..Response::default() }
    }
}

impl Request {
    /// Parses a query packet.
    ///
    /// # Errors
    /// Returns the response to an invalid or unsupported query, or `None` if the packet is ignored.
    pub fn parse(packet: &[u8], transport: Transport) -> Result<Request, Option<Vec<u8>>> {
        let mut decoder = BinDecoder::new(packet);
        let Header { metadata, counts } = Header::read(&mut decoder).map_err(|_| None)?;

        // Ignore responses, or two servers could keep each other busy forever.
        if metadata.message_type == MessageType::Response {
            return Err(None);
        }

        // Check the counts before decoding records, to bound the work for one packet.
        const ADDITIONALS_MAX: u16 = 4;
        let has_valid_counts = counts.queries == 1
            && counts.answers == 0
            && counts.authorities <= 1
            && counts.additionals <= ADDITIONALS_MAX;
        let message = if has_valid_counts { Message::from_vec(packet).ok() } else { None };
        let Some(mut message) = message else {
            return Err(encode_rejection(&metadata, &counts, &mut decoder));
        };

        let bytes_max = match transport {
            Transport::Udp => message.max_payload().min(UDP_BYTES_MAX),
            Transport::Tcp => u16::MAX,
        };
        let request = Request {
            metadata,
            question: message.queries.pop().ok_or(None)?,
            edns: message.edns.as_ref().map(response_edns),
            bytes_max: if message.edns.is_some() { bytes_max - OPT_BYTES } else { bytes_max },
        };

        // Only version 0 of EDNS is defined.
        if message.version() > 0 {
            return Err(request.encode(&Response::empty(ResponseCode::BADVERS)));
        }
        if !request.is_supported() {
            return Err(request.encode(&Response::empty(ResponseCode::NotImp)));
        }
        Ok(request)
    }

    fn is_supported(&self) -> bool {
        self.metadata.op_code == OpCode::Query
            && matches!(self.question.query_class(), DNSClass::IN | DNSClass::ANY)
            && !matches!(self.kind(), RecordType::AXFR | RecordType::IXFR)
    }

    /// Returns the queried name as it was sent. Some clients check the case of its letters.
    pub fn name(&self) -> &Name {
        self.question.name()
    }

    /// Returns the labels of the queried name in lower case.
    pub fn labels(&self) -> Vec<String> {
        self.name().iter().map(|label| String::from_utf8_lossy(label).to_ascii_lowercase()).collect()
    }

    pub fn kind(&self) -> RecordType {
        self.question.query_type()
    }

    /// Returns a number of records of the queried type that cannot fit into the answer section.
    pub fn records_beyond_limit(&self) -> usize {
        // An IPv4 address has 4 bytes, and an SRV target at least 3.
        let data_bytes_min = if self.kind() == RecordType::SRV { SRV_NUMBERS_BYTES + 3 } else { 4 };
        usize::from(self.bytes_max) / (RECORD_HEADER_BYTES + data_bytes_min) + 1
    }

    /// Returns the first items whose records fit into the answer section, and whether any were left
    /// out. The size of a record does not depend on its position, so they fit in any order.
    pub fn take_fitting<T>(
        &self,
        items: impl Iterator<Item = T>,
        data: impl Fn(&T) -> &RData,
    ) -> (Vec<T>, bool) {
        let mut bytes = HEADER_BYTES + encoded_len(&self.question);
        let mut fitting = Vec::new();
        for item in items {
            let data_bytes = match data(&item) {
                RData::A(_) => 4,
                RData::AAAA(_) => 16,
                other => encoded_len(other),
            };
            bytes += RECORD_HEADER_BYTES + data_bytes;
            if bytes > usize::from(self.bytes_max) {
                return (fitting, true);
            }
            fitting.push(item);
        }
        (fitting, false)
    }

    /// Encodes a response. Returns `None` if its answers or its authority do not fit.
    pub fn encode(&self, response: &Response) -> Option<Vec<u8>> {
        let mut bytes = Vec::new();
        let emitted = self.emit(response, &mut BinEncoder::new(&mut bytes));
        emitted.inspect_err(|error| tracing::debug!("cannot encode a DNS response: {error}")).ok()?;
        Some(bytes)
    }

    /// Writes the sections of the response in order, and then the header with their counts.
    fn emit(&self, response: &Response, encoder: &mut BinEncoder<'_>) -> Result<(), ProtoError> {
        encoder.set_max_size(self.bytes_max);
        let header = encoder.place::<Header>()?;
        self.question.emit(encoder)?;

        // Remember where each SRV target is written, so that its address records can point to it.
        let mut target_offsets = BTreeMap::new();
        // The owner of the answers is the question's name, which directly follows the header.
        let question_offset = Some(HEADER_BYTES);
        for data in &response.answers {
            if let RData::SRV(srv) = data {
                let offset = encoder.offset() + RECORD_HEADER_BYTES + SRV_NUMBERS_BYTES;
                target_offsets.entry(&srv.target).or_insert(offset);
            }
            emit_record(encoder, self.name(), question_offset, response.ttl_s, data)?;
        }
        let authorities = encoder.emit_all(response.authority.iter())?;

        let mut additionals = emit_target_addresses(encoder, response, &target_offsets);

        // `bytes_max` excludes the OPT record, so that it always fits.
        if let Some(mut edns) = self.edns.clone() {
            edns.set_rcode_high(response.code.high());
            encoder.set_max_size(self.bytes_max + OPT_BYTES);
            Record::from(&edns).emit(encoder)?;
            additionals += 1;
        }

        let mut metadata = Metadata::response_from_request(&self.metadata);
        metadata.response_code = response.code;
        metadata.authoritative = matches!(response.code, ResponseCode::NoError | ResponseCode::NXDomain);
        metadata.truncation = response.is_truncated;

        // The counts fit into 16 bits, because the size in bytes does.
        let counts = HeaderCounts {
            queries: 1,
            answers: response.answers.len() as u16,
            authorities: authorities as u16,
            additionals: additionals as u16,
        };
        header.replace(encoder, Header { metadata, counts })
    }
}

/// Encodes the error response to a packet that is not a well-formed query. `decoder` must be at the
/// end of the packet's header. Returns `None` if encoding fails.
fn encode_rejection(
    metadata: &Metadata,
    counts: &HeaderCounts,
    decoder: &mut BinDecoder<'_>,
) -> Option<Vec<u8>> {
    let is_query = metadata.op_code == OpCode::Query;
    let code = if is_query { ResponseCode::FormErr } else { ResponseCode::NotImp };

    let mut response = Message::error_msg(metadata.id, metadata.op_code, code);
    if counts.queries == 1 {
        response.queries.extend(Query::read(decoder).ok());
    }
    // Without an OPT record, the client would conclude that EDNS is not supported.
    response.edns = (counts.additionals > 0).then(|| response_edns(&Edns::new()));
    response.to_vec().ok()
}

/// Returns the OPT record that responds to a client's. Unknown options and flags are ignored.
fn response_edns(received: &Edns) -> Edns {
    let mut edns = Edns::new();
    edns.set_max_payload(ADVERTISED_BYTES).set_dnssec_ok(received.flags().dnssec_ok);
    edns
}

/// Returns the size without compression. A value that cannot be encoded is too large for any message.
fn encoded_len(value: &impl BinEncodable) -> usize {
    value.to_bytes().map_or(usize::from(u16::MAX), |bytes| bytes.len())
}

/// Writes the address sets of the additional section until one does not fit, and returns the number
/// of records written. `target_offsets` has the position of each SRV target in the message.
fn emit_target_addresses(
    encoder: &mut BinEncoder<'_>,
    response: &Response,
    target_offsets: &BTreeMap<&Name, usize>,
) -> usize {
    let mut count = 0;
    for (owner, addresses) in &response.additional {
        let start = encoder.offset();
        let offset = target_offsets.get(owner).copied();
        let emit =
            |address: &IpAddr| emit_record(encoder, owner, offset, response.ttl_s, &RData::from(*address));
        let emitted = addresses.iter().try_for_each(emit);
        if emitted.is_err() {
            // Additional records are optional, so omit a set that does not fit.
            encoder.set_offset(start);
            encoder.trim();
            break;
        }
        count += addresses.len();
    }
    count
}

/// Writes a record. `owner_offset` is where the message already contains the owner's name.
fn emit_record(
    encoder: &mut BinEncoder<'_>,
    owner: &Name,
    owner_offset: Option<usize>,
    ttl_s: u32,
    data: &RData,
) -> Result<(), ProtoError> {
    match owner_offset.and_then(|offset| u16::try_from(offset).ok()) {
        // A compression pointer has only 14 bits for the offset (RFC 1035, section 4.1.4).
        Some(offset) if offset & POINTER == 0 => encoder.emit_u16(POINTER | offset)?,
        _ => owner.emit(encoder)?,
    }
    data.record_type().emit(encoder)?;
    DNSClass::IN.emit(encoder)?;
    encoder.emit_u32(ttl_s)?;

    let length = encoder.place::<u16>()?;
    data.emit(encoder)?;
    let data_bytes = encoder.len_since_place(&length) as u16;
    length.replace(encoder, data_bytes)
}

#[cfg(test)]
pub mod tests {
    use proptest::prelude::*;
    use simple_dns::rdata::OPT;
    use simple_dns::{CLASS, Packet, QTYPE, Question, TYPE};

    use super::*;

    /// Encodes a query with an independent library.
    pub fn encode_query(name: &str, kind: TYPE, udp_bytes: Option<u16>) -> Vec<u8> {
        let name = simple_dns::Name::new(name).unwrap();
        let mut packet = Packet::new_query(7);
        packet.questions.push(Question::new(name, QTYPE::TYPE(kind), CLASS::IN.into(), false));
        *packet.opt_mut() = udp_bytes.map(|udp_packet_size| OPT {
            opt_codes: Vec::new(),
            udp_packet_size,
            version: 0,
            flags: 0,
        });
        packet.build_bytes_vec().unwrap()
    }

    proptest! {
        #[test]
        fn damaged_queries_do_not_panic(
            changes in prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 0..6),
            tail in prop::collection::vec(any::<u8>(), 0..100),
        ) {
            let mut packet = encode_query("web.service.tenure", TYPE::A, Some(1_232));
            packet.extend(tail);
            for (index, byte) in changes {
                *index.get_mut(&mut packet) = byte;
            }

            match Request::parse(&packet, Transport::Udp) {
                Ok(request) => prop_assert!(request.encode(&Response::default()).is_some()),
                Err(response) => prop_assert!(response.is_none_or(|response| response.len() <= 512)),
            }
        }
    }
}
