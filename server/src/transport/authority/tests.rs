//! Tests with the bytes of real and hostile clients, split in every way that a network may split
//! them.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::io::AsyncReadExt;

use super::*;

/// `http://127.0.0.1:17171` and `127.0.0.1:17171` as sent by etcdctl 3.4.23 and 3.5.1:
/// Huffman-coded literals that are added to the table.
const URL: &[u8] = b"\x41\x90\x9d\x29\xae\xe3\x0c\x04\x4e\xae\x05\xc0\xb8\x6e\x05\xd0\xba\x1f";
const ADDRESS: &[u8] = b"\x41\x8b\x08\x9d\x5c\x0b\x81\x70\xdc\x0b\xa1\x74\x3f";
/// `#initially=[127.0.0.1:2379]`, as sent by clientv3 3.5.0.
const LIST: &[u8] =
    b"\x41\x96\xff\xa3\x54\x64\x98\x74\x51\xea\x0f\xfd\x84\x4e\xae\x05\xc0\xb8\x6e\x09\x97\x5f\xff\xe7";
/// `:method: POST` and `:scheme: http`, indexed.
const BEFORE: &[u8] = b"\x83\x86";
/// `te: trailers`, added to the table.
const AFTER: &[u8] = b"\x40\x02te\x86\x4d\x83\x35\x05\xb1\x1f";

fn frame(kind: u8, flags: u8, stream: u8, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
    [&length[1..], &[kind, flags, 0, 0, 0, stream], payload].concat()
}

fn settings() -> Vec<u8> {
    frame(4, 0, 0, &[])
}

fn data(stream: u8) -> Vec<u8> {
    frame(0, END_STREAM, stream, b"\0\0\0\0\x05 data")
}

fn block(authority: &[u8]) -> Vec<u8> {
    [BEFORE, authority, AFTER].concat()
}

fn request(stream: u8, authority: &[u8]) -> Vec<u8> {
    frame(HEADERS, END_HEADERS, stream, &block(authority))
}

/// Encodes an `:authority` field as a literal without Huffman coding.
fn plain_authority(authority: &str) -> Vec<u8> {
    [&[0x41, u8::try_from(authority.len()).unwrap()], authority.as_bytes()].concat()
}

fn connection(frames: &[Vec<u8>]) -> Vec<u8> {
    [PREFACE, &frames.concat()].concat()
}

/// Returns the output for input in pieces of this size, and whether the filter has switched itself
/// off.
fn rewrite_in_chunks(input: &[u8], chunk_size: usize) -> (Vec<u8>, bool) {
    let mut rewriter = HeaderRewriter::default();
    let mut out = Vec::new();
    let mut disabled = false;

    for chunk in input.chunks(chunk_size) {
        if disabled {
            out.extend_from_slice(chunk);
        } else {
            disabled = rewriter.process(chunk, &mut out);
        }
    }

    if !disabled {
        rewriter.flush(&mut out);
    }
    (out, disabled)
}

/// Asserts the output for every way to split the input. Returns whether the filter has switched
/// itself off.
#[track_caller]
fn assert_rewrites(input: &[u8], expected: &[u8]) -> bool {
    let (out, disabled) = rewrite_in_chunks(input, input.len());
    assert_eq!(out.escape_ascii().to_string(), expected.escape_ascii().to_string());
    for chunk_size in 1..input.len() {
        assert_eq!(
            rewrite_in_chunks(input, chunk_size),
            (out.clone(), disabled),
            "in pieces of {chunk_size}"
        );
    }
    disabled
}

#[test]
fn valid_authority_disables_the_filter() {
    let input = connection(&[settings(), request(1, ADDRESS), data(1), request(3, URL)]);
    // The second request shows that nothing is examined any more.
    assert!(assert_rewrites(&input, &input));

    let named = connection(&[request(1, b"\x40\x0a:authority\x09localhost")]);
    assert!(assert_rewrites(&named, &named));
}

#[test]
fn url_authority_is_rewritten() {
    let input = connection(&[settings(), request(1, URL), data(1)]);
    let rewritten =
        connection(&[settings(), request(1, &plain_authority("http---127-0-0-1-17171")), data(1)]);
    assert!(!assert_rewrites(&input, &rewritten));
}

#[test]
fn endpoint_list_authority_is_rewritten() {
    let input = connection(&[settings(), request(1, LIST), data(1)]);
    let rewritten =
        connection(&[settings(), request(1, &plain_authority("-initially--127-0-0-1-2379-")), data(1)]);
    assert!(!assert_rewrites(&input, &rewritten));
}

#[test]
fn authority_is_rewritten_in_every_literal_encoding() {
    let rewritten = connection(&[request(1, &plain_authority("http---h"))]);
    assert!(!assert_rewrites(&connection(&[request(1, &plain_authority("http://h"))]), &rewritten));

    // Without adding it to the table, never adding it, or with the field's full name, plain and
    // Huffman-coded.
    for form in [&b"\x01"[..], b"\x11", b"\x40\x0a:authority", b"\x40\x88\xb8\x3b\x53\x39\xec\x32\x7d\x7f"] {
        let input = connection(&[request(1, &[form, b"\x08http://h"].concat())]);
        let rewritten = connection(&[request(1, &[form, b"\x08http---h"].concat())]);
        assert!(!assert_rewrites(&input, &rewritten), "{}", form.escape_ascii());
    }
}

#[test]
fn filter_stays_active_after_an_invalid_authority() {
    // As an index into the table, whose newest entry is 62, then as a literal again.
    let indexed = frame(HEADERS, END_HEADERS | END_STREAM, 3, b"\x83\x86\xbe");
    let input = connection(&[request(1, URL), data(1), indexed.clone(), request(5, URL), data(5)]);
    let authority = plain_authority("http---127-0-0-1-17171");
    let rewritten = connection(&[request(1, &authority), data(1), indexed, request(5, &authority), data(5)]);
    assert!(!assert_rewrites(&input, &rewritten));
}

#[test]
fn fragmented_header_block_is_reassembled() {
    let block = block(URL);
    let expected = connection(&[
        settings(),
        frame(HEADERS, END_HEADERS | END_STREAM, 1, &self::block(&plain_authority("http---127-0-0-1-17171"))),
        settings(),
    ]);

    for cut in 0..=block.len() {
        let (first, second) = block.split_at(cut);
        let input = connection(&[
            settings(),
            frame(HEADERS, END_STREAM, 1, first),
            frame(CONTINUATION, 0, 1, &[]),
            frame(CONTINUATION, END_HEADERS, 1, second),
            settings(),
        ]);
        assert!(!assert_rewrites(&input, &expected), "cut at {cut}");
    }
}

#[test]
fn header_block_with_padding_and_priority_is_rewritten() {
    let padded = [&[3, 0, 0, 0, 0, 7], block(URL).as_slice(), &[0; 3]].concat();
    let input = connection(&[frame(HEADERS, END_HEADERS | PADDED | PRIORITY, 1, &padded)]);
    assert!(!assert_rewrites(&input, &connection(&[request(1, &plain_authority("http---127-0-0-1-17171"))])));
}

#[test]
fn oversized_rewritten_block_is_split_into_frames() {
    // A field that fills the frame except for the extra length of the replacement.
    let value_len = FRAME_BYTES_MAX - BEFORE.len() - URL.len() - 6;
    // A literal named `y`, then the value's length as a three-byte HPACK integer.
    let mut field = b"\x00\x01y\x7f".to_vec();
    field.extend([0x80 | ((value_len - 127) & 0x7f) as u8, ((value_len - 127) >> 7) as u8]);
    field.extend(vec![b'x'; value_len]);
    let input = connection(&[frame(HEADERS, END_HEADERS, 1, &[BEFORE, URL, &field].concat())]);

    let rewritten = [BEFORE, &plain_authority("http---127-0-0-1-17171"), &field].concat();
    let (first, second) = rewritten.split_at(FRAME_BYTES_MAX);
    assert_eq!(second.len(), 6);
    let expected = connection(&[frame(HEADERS, 0, 1, first), frame(CONTINUATION, END_HEADERS, 1, second)]);
    assert_eq!(rewrite_in_chunks(&input, 1000), (expected, false));
}

#[test]
fn undecodable_input_passes_unchanged() {
    let http1 = b"GET /version HTTP/1.1\r\nHost: http://h\r\n\r\n".to_vec();
    let truncated = connection(&[frame(HEADERS, END_HEADERS, 1, b"\x83\x41\x90\x9d")]);
    let padding_only = connection(&[frame(HEADERS, END_HEADERS | PADDED, 1, &[9, 0])]);
    let endless_integer =
        connection(&[frame(HEADERS, END_HEADERS, 1, &[0x41, 0x7f, 0xff, 0xff, 0xff, 0xff, 0x7f])]);
    let interrupted = connection(&[frame(HEADERS, 0, 1, &block(URL)), data(1)]);
    let stray_continuation =
        connection(&[frame(CONTINUATION, END_HEADERS, 1, &block(URL)), request(3, ADDRESS)]);
    let other_symbols = connection(&[request(1, b"\x41\x83\xff\xff\xff")]);

    for input in
        [http1, truncated, padding_only, endless_integer, interrupted, stray_continuation, other_symbols]
    {
        assert!(assert_rewrites(&input, &input), "{}", input.escape_ascii());
    }
}

#[test]
fn header_block_buffering_is_bounded() {
    let chunk = frame(CONTINUATION, 0, 1, &vec![0x80; FRAME_BYTES_MAX]);
    let mut rewriter = HeaderRewriter::default();
    let mut out = Vec::new();
    assert!(!rewriter.process(&connection(&[frame(HEADERS, 0, 1, &[])]), &mut out));

    let frames_buffered = (0..10).position(|_| rewriter.process(&chunk, &mut out)).unwrap();
    assert!(frames_buffered <= BLOCK_BYTES_MAX / FRAME_BYTES_MAX);

    // The filter does not wait for a frame whose length is too great.
    let mut rewriter = HeaderRewriter::default();
    assert!(rewriter.process(&[PREFACE, b"\xff\xff\xff\x01\x04\0\0\0\x01"].concat(), &mut out));
}

/// Arbitrary input does not panic, and the output does not depend on how the input is split.
#[test]
fn random_input_gives_the_same_output_for_any_chunking() {
    let mut rng = StdRng::seed_from_u64(7541);
    for _ in 0..20_000 {
        let mut input = connection(&[settings(), request(1, URL), data(1), request(3, LIST)]);
        for _ in 0..rng.random_range(1..8) {
            let offset = rng.random_range(PREFACE.len()..input.len());
            input[offset] = rng.random();
        }

        let expected = rewrite_in_chunks(&input, input.len());
        assert_eq!(
            rewrite_in_chunks(&input, rng.random_range(1..input.len())),
            expected,
            "{}",
            input.escape_ascii()
        );
    }
}

/// Tests the wrapper with read buffers of every size.
#[tokio::test]
async fn reader_returns_all_bytes_for_any_buffer_size() {
    let input = connection(&[settings(), request(1, URL), data(1)]);
    let rewritten =
        connection(&[settings(), request(1, &plain_authority("http---127-0-0-1-17171")), data(1)]);

    for capacity in 1..64 {
        let mut reader = AuthorityFix::new(std::io::Cursor::new(input.clone()));
        let mut read = Vec::new();
        let mut buffer = vec![0; capacity];
        loop {
            let count = reader.read(&mut buffer).await.unwrap();
            if count == 0 {
                break;
            }
            read.extend_from_slice(&buffer[..count]);
        }

        assert_eq!(read, rewritten, "buffer size {capacity}");
    }
}
