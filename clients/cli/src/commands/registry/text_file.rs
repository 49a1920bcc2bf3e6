//! Reads small text files that people write, in the encodings that their editors use.

use std::fs::File;
use std::io::Read;
use std::path::Path;

/// Maximum size of a file.
const BYTES_MAX: u64 = 1 << 20;

/// Reads a file as UTF-8 or UTF-16. The error names the path.
pub fn read(path: &Path) -> Result<String, String> {
    let error = |reason: String| format!("cannot read {}: {reason}", path.display());

    let mut bytes = Vec::new();
    let read = File::open(path).and_then(|file| file.take(BYTES_MAX + 1).read_to_end(&mut bytes));
    let length = read.map_err(|cause| error(cause.to_string()))?;
    if length as u64 > BYTES_MAX {
        return Err(error(format!("the file is larger than {BYTES_MAX} bytes")));
    }
    tenure_units::encoding::decode_text(bytes).map_err(error)
}
