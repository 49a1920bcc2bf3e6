//! The DNS wire format (RFC 1035, and RFC 6891 for EDNS sizes). Implements only what an
//! authoritative server for one zone needs, so all untrusted input is parsed in this file. Tests
//! decode the responses with a DNS library.

pub const A: u16 = 1;
pub const NS: u16 = 2;
pub const CNAME: u16 = 5;
pub const SOA: u16 = 6;
pub const HINFO: u16 = 13;
pub const TXT: u16 = 16;
pub const AAAA: u16 = 28;
pub const SRV: u16 = 33;
const OPT: u16 = 41;
pub const ANY: u16 = 255;

/// The Internet class and the wildcard class.
const IN: u16 = 1;
const ANY_CLASS: u16 = 255;

const HEADER_BYTES: usize = 12;
/// Maximum size of a UDP response without EDNS, and with it. The latter is the largest datagram.
const UDP_BYTES: usize = 512;
const UDP_BYTES_MAX: usize = 65_507;
pub const TCP_BYTES_MAX: usize = u16::MAX as usize;
const LABEL_BYTES_MAX: usize = 63;
const NAME_BYTES_MAX: usize = 255;
const OPT_BYTES: usize = 11;
/// Size of a record before its data: name pointer, type, class, TTL and length.
const RECORD_HEADER_BYTES: usize = 12;
/// The two bits that mark a name as a compression pointer.
const POINTER: u16 = 0xc000;

/// Flags of the header.
const RESPONSE: u16 = 1 << 15;
const OPCODE: u16 = 0xf << 11;
const AUTHORITATIVE: u16 = 1 << 10;
const TRUNCATED: u16 = 1 << 9;
const RECURSION_DESIRED: u16 = 1 << 8;

/// Result codes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Code {
    NoError = 0,
    FormatError = 1,
    ServerFailure = 2,
    /// There is no such name.
    NameError = 3,
    NotImplemented = 4,
    /// The name is not in this server's domain.
    Refused = 5,
}

/// A DNS query.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Query {
    id: u16,
    /// Flags that the response repeats.
    flags: u16,
    /// Name, type and class as they were sent. Some clients check the case of the letters.
    raw_question: Vec<u8>,
    /// The name in lower case.
    pub labels: Vec<String>,
    pub kind: u16,
    /// The client's EDNS payload size, if it sent one.
    udp_bytes: Option<u16>,
}

impl Query {
    /// Returns a compression pointer to the query name with its first `labels` labels removed.
    pub fn parent(&self, labels: usize) -> Owner {
        let mut offset = 0;
        for _ in 0..labels {
            // Each label is preceded by its length.
            offset += 1 + usize::from(self.raw_question[offset]);
        }
        Owner::At(HEADER_BYTES + offset)
    }
}

/// Parses a query packet.
///
/// # Errors
/// Returns the error response to an invalid query, or `None` if the packet is ignored.
pub fn parse_query(packet: &[u8]) -> Result<Query, Option<Vec<u8>>> {
    let Some((header, rest)) = packet.split_at_checked(HEADER_BYTES) else { return Err(None) };
    let field = |offset: usize| u16::from_be_bytes([header[offset], header[offset + 1]]);
    let id = field(0);
    let flags = field(2);

    // Ignore responses, or two servers could keep each other busy forever.
    if flags & RESPONSE != 0 {
        return Err(None);
    }

    let reject = |code: Code| Err(Some(error_response(id, flags, code)));
    if flags & OPCODE != 0 {
        return reject(Code::NotImplemented);
    }
    let [question_count, answer_count, authority_count, additional_count] = [4, 6, 8, 10].map(field);
    if question_count != 1 || answer_count != 0 || authority_count != 0 {
        return reject(Code::FormatError);
    }

    let mut reader = Reader(rest);
    let question =
        reader.read_name().and_then(|labels| Some((labels, reader.read_u16()?, reader.read_u16()?)));
    let Some((labels, kind, class)) = question else { return reject(Code::FormatError) };
    if class != IN && class != ANY_CLASS {
        return reject(Code::NotImplemented);
    }

    let raw_question = rest[..rest.len() - reader.0.len()].to_vec();
    let Some(udp_bytes) = reader.read_edns_size(additional_count) else { return reject(Code::FormatError) };
    Ok(Query { id, flags: flags & RECURSION_DESIRED, raw_question, labels, kind, udp_bytes })
}

/// Returns a response that consists only of a header.
fn error_response(id: u16, flags: u16, code: Code) -> Vec<u8> {
    let flags = RESPONSE | (flags & (OPCODE | RECURSION_DESIRED)) | code as u16;
    // The four section counts are 0.
    [id, flags, 0, 0, 0, 0].iter().flat_map(|number| number.to_be_bytes()).collect()
}

/// The rest of a packet.
struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn take(&mut self, count: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.0.split_at_checked(count)?;
        self.0 = rest;
        Some(taken)
    }

    fn read_u16(&mut self) -> Option<u16> {
        let bytes = self.take(2)?;
        Some(u16::from_be_bytes([bytes[0], bytes[1]]))
    }

    /// Reads a name without compression pointers, which queries do not use.
    fn read_name(&mut self) -> Option<Vec<String>> {
        let mut labels = Vec::new();
        let mut name_bytes = 1; // The terminating empty label.
        loop {
            let label_bytes = usize::from(self.take(1)?[0]);
            if label_bytes == 0 {
                return Some(labels);
            }

            name_bytes += label_bytes + 1;
            if label_bytes > LABEL_BYTES_MAX || name_bytes > NAME_BYTES_MAX {
                return None;
            }
            labels.push(String::from_utf8_lossy(self.take(label_bytes)?).to_ascii_lowercase());
        }
    }

    /// Reads the additional records and returns the EDNS payload size, if any. The outer `None`
    /// means that the records are malformed.
    fn read_edns_size(&mut self, records: u16) -> Option<Option<u16>> {
        let mut size = None;
        for _ in 0..records {
            self.read_name()?;
            let kind = self.read_u16()?;
            let class = self.read_u16()?;
            let _ttl = self.take(4)?;
            let length = usize::from(self.read_u16()?);
            let _data = self.take(length)?;

            // An OPT record stores the payload size in its class field.
            if kind == OPT {
                size = Some(class);
            }
        }
        Some(size)
    }
}

/// The owner of a record.
#[derive(Clone, Copy, Debug)]
pub enum Owner {
    /// The name in the question.
    Query,
    /// The name at this offset of the response.
    At(usize),
}

/// A response that is being written. It contains only whole records.
pub struct Response {
    bytes: Vec<u8>,
    bytes_max: usize,
    /// Numbers of answers, authorities and additional records.
    counts: [u16; 3],
    has_edns: bool,
}

/// Sections of a response, in their order.
#[derive(Clone, Copy, Debug)]
pub enum Section {
    Answers = 0,
    Authorities = 1,
    Additional = 2,
}

impl Response {
    /// Starts a response that is limited to the UDP payload size that the client accepts.
    pub fn over_udp(query: &Query) -> Response {
        let accepted = query.udp_bytes.map_or(UDP_BYTES, usize::from);
        Response::new(query, accepted.clamp(UDP_BYTES, UDP_BYTES_MAX))
    }

    pub fn over_tcp(query: &Query) -> Response {
        Response::new(query, TCP_BYTES_MAX)
    }

    fn new(query: &Query, bytes_max: usize) -> Response {
        let has_edns = query.udp_bytes.is_some();
        let flags = RESPONSE | AUTHORITATIVE | query.flags;
        // One question. `finish` fills in the other three counts.
        let header = [query.id, flags, 1, 0, 0, 0];
        let mut bytes: Vec<u8> = header.iter().flat_map(|number| number.to_be_bytes()).collect();
        bytes.extend_from_slice(&query.raw_question);

        // Reserve space for the OPT record that `finish` appends.
        let bytes_max = if has_edns { bytes_max - OPT_BYTES } else { bytes_max };
        Response { bytes, bytes_max, counts: [0; 3], has_edns }
    }

    /// Returns whether the answer section is empty.
    pub fn is_empty(&self) -> bool {
        self.counts[Section::Answers as usize] == 0
    }

    pub fn is_over_tcp(&self) -> bool {
        // Only TCP allows a size above the UDP limit.
        self.bytes_max > UDP_BYTES_MAX
    }

    /// Appends a record. Returns the offset of its data, or `None` if it does not fit.
    pub fn push(
        &mut self,
        section: Section,
        owner: Owner,
        kind: u16,
        ttl_s: u32,
        data: &[u8],
    ) -> Option<usize> {
        let offset = match owner {
            Owner::Query => HEADER_BYTES,
            Owner::At(offset) => offset,
        };
        // A compression pointer has 14 bits.
        let offset = u16::try_from(offset).ok().filter(|offset| *offset < 1 << 14)?;

        let start = self.bytes.len() + RECORD_HEADER_BYTES;
        let length = u16::try_from(data.len()).ok()?;
        if start + data.len() > self.bytes_max {
            return None;
        }

        self.bytes.extend_from_slice(&(POINTER | offset).to_be_bytes());
        self.bytes.extend_from_slice(&kind.to_be_bytes());
        self.bytes.extend_from_slice(&IN.to_be_bytes());
        self.bytes.extend_from_slice(&ttl_s.to_be_bytes());
        self.bytes.extend_from_slice(&length.to_be_bytes());
        self.bytes.extend_from_slice(data);

        self.counts[section as usize] += 1;
        Some(start)
    }

    /// Finishes an empty response with the given error code.
    pub fn fail(self, code: Code) -> Vec<u8> {
        let is_truncated = false;
        self.finish(code, is_truncated)
    }

    /// Completes the response. `is_truncated` tells the client to retry over TCP.
    pub fn finish(mut self, code: Code, is_truncated: bool) -> Vec<u8> {
        // The flags follow the ID. Their lowest four bits are the result code.
        let mut flags = u16::from_be_bytes([self.bytes[2], self.bytes[3]]) | code as u16;
        if is_truncated {
            flags |= TRUNCATED;
        }
        if code == Code::Refused || code == Code::ServerFailure {
            flags &= !AUTHORITATIVE;
        }
        self.bytes[2..4].copy_from_slice(&flags.to_be_bytes());

        // Append the OPT record of EDNS: root name, type, payload size, and no flags or options.
        if self.has_edns {
            self.bytes.push(0);
            self.bytes.extend_from_slice(&OPT.to_be_bytes());
            self.bytes.extend_from_slice(&(UDP_BYTES_MAX as u16).to_be_bytes());
            self.bytes.extend_from_slice(&[0; 6]);
            self.counts[Section::Additional as usize] += 1;
        }

        // Fill in the record counts of the header.
        for (section, count) in self.counts.iter().enumerate() {
            let offset = 6 + 2 * section;
            self.bytes[offset..offset + 2].copy_from_slice(&count.to_be_bytes());
        }
        self.bytes
    }
}

/// Encodes a domain name. Returns `None` if it is invalid.
pub fn encode_name<'a>(labels: impl IntoIterator<Item = &'a str>) -> Option<Vec<u8>> {
    let mut bytes = Vec::new();
    for label in labels {
        if !(1..=LABEL_BYTES_MAX).contains(&label.len()) {
            return None;
        }
        bytes.push(label.len() as u8);
        bytes.extend_from_slice(label.as_bytes());
    }

    bytes.push(0);
    (bytes.len() <= NAME_BYTES_MAX).then_some(bytes)
}

/// Encodes the data of a TXT record. Strings longer than 255 bytes are omitted.
pub fn encode_txt<'a>(texts: impl IntoIterator<Item = &'a str>) -> Vec<u8> {
    let mut bytes = Vec::new();
    for text in texts {
        if let Ok(length) = u8::try_from(text.len()) {
            bytes.push(length);
            bytes.extend_from_slice(text.as_bytes());
        }
    }

    // A TXT record must contain at least one string, so fall back to an empty one.
    if bytes.is_empty() { vec![0] } else { bytes }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use proptest::prelude::*;
    use simple_dns::rdata::{OPT, RData};
    use simple_dns::{CLASS, Name, Packet, PacketFlag, QTYPE, Question as LibraryQuestion, RCODE, TYPE};

    use super::*;

    fn encode_query(name: &str, udp_bytes: Option<u16>) -> Vec<u8> {
        let mut packet = Packet::new_query(7);
        packet.set_flags(PacketFlag::RECURSION_DESIRED);
        let question =
            LibraryQuestion::new(Name::new(name).unwrap(), QTYPE::TYPE(TYPE::A), CLASS::IN.into(), false);
        packet.questions.push(question);
        *packet.opt_mut() =
            udp_bytes.map(|udp_packet_size| OPT { opt_codes: Vec::new(), udp_packet_size, version: 0 });
        packet.build_bytes_vec().unwrap()
    }

    #[test]
    fn response_echoes_question_and_respects_size_limit() {
        for (udp_bytes, records, is_truncated) in
            [(None, 29, true), (Some(100), 29, true), (Some(4_096), 40, false)]
        {
            let query = parse_query(&encode_query("WeB.service.tenure", udp_bytes)).unwrap();
            assert_eq!(query.labels, ["web", "service", "tenure"]);

            let mut response = Response::over_udp(&query);
            let written =
                (0..40).map_while(|_| response.push(Section::Answers, Owner::Query, A, 5, &[10, 0, 0, 1]));
            assert_eq!(written.count(), records);

            let bytes = response.finish(Code::NoError, is_truncated);
            let decoded = Packet::parse(&bytes).unwrap();
            assert_eq!((decoded.id(), decoded.rcode(), decoded.answers.len()), (7, RCODE::NoError, records));
            assert_eq!(decoded.has_flags(PacketFlag::TRUNCATION), is_truncated);
            assert!(decoded.has_flags(PacketFlag::RESPONSE | PacketFlag::RECURSION_DESIRED));
            assert_eq!(decoded.questions[0].qname.to_string(), "WeB.service.tenure");
            assert_eq!(decoded.answers[0].name.to_string(), "WeB.service.tenure");
            assert!(matches!(&decoded.answers[0].rdata, RData::A(a) if a.address == 0x0a00_0001));
            assert_eq!(decoded.opt().is_some(), udp_bytes.is_some());
        }
    }

    #[test]
    fn name_and_text_lengths_are_limited() {
        let long = "a".repeat(63);
        assert!(encode_name([long.as_str(), "tenure"]).is_some());
        assert!(encode_name([format!("{long}a").as_str()]).is_none() && encode_name([""]).is_none());
        assert!(encode_name(std::iter::repeat_n(long.as_str(), 4)).is_none());
        assert_eq!(encode_txt(["a=b", &"x".repeat(256)]), b"\x03a=b");
    }

    proptest! {
        #[test]
        fn arbitrary_packets_do_not_panic(mut packet in prop::collection::vec(any::<u8>(), 0..600), start in 0usize..40) {
            let _ = parse_query(&packet);

            // Repeat with the prefix of a valid query.
            let valid = encode_query("web.service.tenure", Some(1_232));
            packet.splice(..0, valid[..start.min(valid.len())].iter().copied());
            if let Ok(query) = parse_query(&packet) {
                let mut response = Response::over_udp(&query);
                response.push(Section::Answers, Owner::Query, A, 5, &[10, 0, 0, 1]);
                prop_assert!(response.finish(Code::NoError, false).len() <= UDP_BYTES_MAX);
            }
        }
    }
}
