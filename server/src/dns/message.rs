//! Reads questions and writes answers in the format of the DNS (RFC 1035, and RFC 6891 for sizes).
//! Only what a server of one domain needs, so that every byte that a stranger sends is looked at in
//! this file. Tests read its answers with a library.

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

/// Class of the internet, and the class that stands for all.
const IN: u16 = 1;
const ANY_CLASS: u16 = 255;

const HEADER_BYTES: usize = 12;
/// Size of an answer over UDP for clients that name none, and the largest one for others: it passes
/// every network whole.
const UDP_BYTES: usize = 512;
const UDP_BYTES_MAX: usize = 1_232;
pub const TCP_BYTES_MAX: usize = u16::MAX as usize;
const LABEL_BYTES_MAX: usize = 63;
const NAME_BYTES_MAX: usize = 255;
const OPT_BYTES: usize = 11;

/// Flags of the header.
const RESPONSE: u16 = 1 << 15;
const OPERATION: u16 = 0xf << 11;
const AUTHORITATIVE: u16 = 1 << 10;
const TRUNCATED: u16 = 1 << 9;
const RECURSION_DESIRED: u16 = 1 << 8;

/// Result codes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Code {
    Done = 0,
    Malformed = 1,
    Failed = 2,
    /// There is no such name.
    Unknown = 3,
    NotImplemented = 4,
    /// The name is not in this server's domain.
    Refused = 5,
}

/// A question.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Question {
    id: u16,
    /// Flags that the answer repeats.
    flags: u16,
    /// Name, type and class as they were sent. Some clients check the case of the letters.
    sent: Vec<u8>,
    /// The name in lower case.
    pub labels: Vec<String>,
    pub kind: u16,
    /// Size of the answers that the client accepts over UDP; `None` if it has not said so.
    udp_bytes: Option<u16>,
}

impl Question {
    /// Returns the name without its first labels, as the owner of a record.
    pub fn parent(&self, labels: usize) -> Owner {
        let mut at = 0;
        for _ in 0..labels {
            at += 1 + usize::from(self.sent[at]);
        }
        Owner::At(HEADER_BYTES + at)
    }
}

/// Reads a packet.
///
/// # Errors
/// Returns the answer to a packet that is no question, or `None` if it deserves none.
pub fn read(packet: &[u8]) -> Result<Question, Option<Vec<u8>>> {
    let Some((header, rest)) = packet.split_at_checked(HEADER_BYTES) else { return Err(None) };
    let number = |at: usize| u16::from_be_bytes([header[at], header[at + 1]]);
    let id = number(0);
    let flags = number(2);
    // An answer is never answered, or two servers could keep each other busy for ever.
    if flags & RESPONSE != 0 {
        return Err(None);
    }
    let refusal = |code: Code| Err(Some(bare(id, flags, code)));
    if flags & OPERATION != 0 {
        return refusal(Code::NotImplemented);
    }
    let [questions, answers, authorities, additional] = [4, 6, 8, 10].map(number);
    if questions != 1 || answers != 0 || authorities != 0 {
        return refusal(Code::Malformed);
    }
    let mut reader = Reader(rest);
    let question = reader.name().and_then(|labels| Some((labels, reader.number()?, reader.number()?)));
    let Some((labels, kind, class)) = question else { return refusal(Code::Malformed) };
    if class != IN && class != ANY_CLASS {
        return refusal(Code::NotImplemented);
    }
    let sent = rest[..rest.len() - reader.0.len()].to_vec();
    let Some(udp_bytes) = reader.udp_bytes(additional) else { return refusal(Code::Malformed) };
    Ok(Question { id, flags: flags & RECURSION_DESIRED, sent, labels, kind, udp_bytes })
}

/// Returns an answer without a question.
fn bare(id: u16, flags: u16, code: Code) -> Vec<u8> {
    let flags = RESPONSE | (flags & (OPERATION | RECURSION_DESIRED)) | code as u16;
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

    fn number(&mut self) -> Option<u16> {
        let bytes = self.take(2)?;
        Some(u16::from_be_bytes([bytes[0], bytes[1]]))
    }

    /// Reads a name without references, as questions have them.
    fn name(&mut self) -> Option<Vec<String>> {
        let mut labels = Vec::new();
        let mut length = 1;
        loop {
            let count = usize::from(self.take(1)?[0]);
            if count == 0 {
                return Some(labels);
            }
            length += count + 1;
            if count > LABEL_BYTES_MAX || length > NAME_BYTES_MAX {
                return None;
            }
            labels.push(String::from_utf8_lossy(self.take(count)?).to_ascii_lowercase());
        }
    }

    /// Reads the additional records, of which only the accepted size matters.
    fn udp_bytes(&mut self, records: u16) -> Option<Option<u16>> {
        let mut size = None;
        for _ in 0..records {
            self.name()?;
            let kind = self.number()?;
            let class = self.number()?;
            self.take(4)?;
            let length = usize::from(self.number()?);
            self.take(length)?;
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
    Question,
    /// The name at this place of the answer.
    At(usize),
}

/// An answer that is being written. It contains only whole records.
pub struct Answer {
    bytes: Vec<u8>,
    bytes_max: usize,
    /// Numbers of answers, authorities and additional records.
    counts: [u16; 3],
    has_size: bool,
}

/// Sections of an answer, in their order.
#[derive(Clone, Copy, Debug)]
pub enum Section {
    Answers = 0,
    Authorities = 1,
    Additional = 2,
}

impl Answer {
    pub fn over_udp(question: &Question) -> Answer {
        let accepted = question.udp_bytes.map_or(UDP_BYTES, usize::from);
        Answer::new(question, accepted.clamp(UDP_BYTES, UDP_BYTES_MAX))
    }

    pub fn over_tcp(question: &Question) -> Answer {
        Answer::new(question, TCP_BYTES_MAX)
    }

    fn new(question: &Question, bytes_max: usize) -> Answer {
        let has_size = question.udp_bytes.is_some();
        let flags = RESPONSE | AUTHORITATIVE | question.flags;
        let header = [question.id, flags, 1, 0, 0, 0];
        let mut bytes: Vec<u8> = header.iter().flat_map(|number| number.to_be_bytes()).collect();
        bytes.extend_from_slice(&question.sent);
        let bytes_max = if has_size { bytes_max - OPT_BYTES } else { bytes_max };
        Answer { bytes, bytes_max, counts: [0; 3], has_size }
    }

    pub fn is_empty(&self) -> bool {
        self.counts[Section::Answers as usize] == 0
    }

    pub fn is_over_tcp(&self) -> bool {
        self.bytes_max > UDP_BYTES_MAX
    }

    /// Appends a record. Returns the place of its data, or `None` if there is no room for it.
    pub fn push(
        &mut self,
        section: Section,
        owner: Owner,
        kind: u16,
        ttl_s: u32,
        data: &[u8],
    ) -> Option<usize> {
        let place = match owner {
            Owner::Question => HEADER_BYTES,
            Owner::At(place) => place,
        };
        // A reference to a name has 14 bits.
        let place = u16::try_from(place).ok().filter(|place| *place < 1 << 14)?;
        let start = self.bytes.len() + 12;
        let length = u16::try_from(data.len()).ok()?;
        if start + data.len() > self.bytes_max {
            return None;
        }
        self.bytes.extend_from_slice(&(0xc000 | place).to_be_bytes());
        self.bytes.extend_from_slice(&kind.to_be_bytes());
        self.bytes.extend_from_slice(&IN.to_be_bytes());
        self.bytes.extend_from_slice(&ttl_s.to_be_bytes());
        self.bytes.extend_from_slice(&length.to_be_bytes());
        self.bytes.extend_from_slice(data);
        self.counts[section as usize] += 1;
        Some(start)
    }

    /// `is_cut`: there were more records than fit, so the client should ask again over TCP.
    pub fn finish(mut self, code: Code, is_cut: bool) -> Vec<u8> {
        self.bytes[3] |= code as u8;
        if is_cut {
            self.bytes[2] |= (TRUNCATED >> 8) as u8;
        }
        if code == Code::Refused || code == Code::Failed {
            self.bytes[2] &= !((AUTHORITATIVE >> 8) as u8);
        }
        if self.has_size {
            self.bytes.push(0);
            self.bytes.extend_from_slice(&OPT.to_be_bytes());
            self.bytes.extend_from_slice(&(UDP_BYTES_MAX as u16).to_be_bytes());
            self.bytes.extend_from_slice(&[0; 6]);
            self.counts[Section::Additional as usize] += 1;
        }
        for (number, count) in self.counts.iter().enumerate() {
            let at = 6 + 2 * number;
            self.bytes[at..at + 2].copy_from_slice(&count.to_be_bytes());
        }
        self.bytes
    }
}

/// Returns a name as records contain it, or `None` if it is none.
pub fn name<'a>(labels: impl IntoIterator<Item = &'a str>) -> Option<Vec<u8>> {
    let mut bytes = Vec::new();
    for label in labels {
        let length = u8::try_from(label.len()).ok().filter(|length| (1..=63).contains(length))?;
        bytes.push(length);
        bytes.extend_from_slice(label.as_bytes());
    }
    bytes.push(0);
    (bytes.len() <= NAME_BYTES_MAX).then_some(bytes)
}

/// Returns texts as a TXT record contains them. Those that are too long are left out.
pub fn texts<'a>(texts: impl IntoIterator<Item = &'a str>) -> Vec<u8> {
    let mut bytes = Vec::new();
    for text in texts {
        if let Ok(length) = u8::try_from(text.len()) {
            bytes.push(length);
            bytes.extend_from_slice(text.as_bytes());
        }
    }
    // A record has at least one text.
    if bytes.is_empty() { vec![0] } else { bytes }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use proptest::prelude::*;
    use simple_dns::rdata::{OPT, RData};
    use simple_dns::{CLASS, Name, Packet, PacketFlag, QTYPE, Question as Asked, RCODE, TYPE};

    use super::*;

    fn asked(name: &str, udp_bytes: Option<u16>) -> Vec<u8> {
        let mut packet = Packet::new_query(7);
        packet.set_flags(PacketFlag::RECURSION_DESIRED);
        let question = Asked::new(Name::new(name).unwrap(), QTYPE::TYPE(TYPE::A), CLASS::IN.into(), false);
        packet.questions.push(question);
        *packet.opt_mut() =
            udp_bytes.map(|udp_packet_size| OPT { opt_codes: Vec::new(), udp_packet_size, version: 0 });
        packet.build_bytes_vec().unwrap()
    }

    #[test]
    fn an_answer_repeats_the_question_and_stays_within_its_size() {
        for (udp_bytes, records, is_cut) in
            [(None, 29, true), (Some(100), 29, true), (Some(4_096), 40, false)]
        {
            let question = read(&asked("WeB.service.tenure", udp_bytes)).unwrap();
            assert_eq!(question.labels, ["web", "service", "tenure"]);
            let mut answer = Answer::over_udp(&question);
            let written =
                (0..40).map_while(|_| answer.push(Section::Answers, Owner::Question, A, 5, &[10, 0, 0, 1]));
            assert_eq!(written.count(), records);
            let bytes = answer.finish(Code::Done, is_cut);
            let told = Packet::parse(&bytes).unwrap();
            assert_eq!((told.id(), told.rcode(), told.answers.len()), (7, RCODE::NoError, records));
            assert_eq!(told.has_flags(PacketFlag::TRUNCATION), is_cut);
            assert!(told.has_flags(PacketFlag::RESPONSE | PacketFlag::RECURSION_DESIRED));
            assert_eq!(told.questions[0].qname.to_string(), "WeB.service.tenure");
            assert_eq!(told.answers[0].name.to_string(), "WeB.service.tenure");
            assert!(matches!(&told.answers[0].rdata, RData::A(a) if a.address == 0x0a00_0001));
            assert_eq!(told.opt().is_some(), udp_bytes.is_some());
        }
    }

    #[test]
    fn names_have_limits() {
        let long = "a".repeat(63);
        assert!(name([long.as_str(), "tenure"]).is_some());
        assert!(name([format!("{long}a").as_str()]).is_none() && name([""]).is_none());
        assert!(name(std::iter::repeat_n(long.as_str(), 4)).is_none());
        assert_eq!(texts(["a=b", &"x".repeat(256)]), b"\x03a=b");
    }

    proptest! {
        #[test]
        fn no_packet_does_harm(mut packet in prop::collection::vec(any::<u8>(), 0..600), start in 0usize..40) {
            let _ = read(&packet);
            // The same behind the start of a real question.
            let real = asked("web.service.tenure", Some(1_232));
            packet.splice(..0, real[..start.min(real.len())].iter().copied());
            if let Ok(question) = read(&packet) {
                let mut answer = Answer::over_udp(&question);
                answer.push(Section::Answers, Owner::Question, A, 5, &[10, 0, 0, 1]);
                prop_assert!(answer.finish(Code::Done, false).len() <= UDP_BYTES_MAX);
            }
        }
    }
}
