//! Progress bars for long operations, drawn on standard error only if that is a terminal.

use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};

/// A progress bar that counts bytes. It is cleared on drop.
pub struct ByteProgress(ProgressBar);

impl ByteProgress {
    pub fn start(label: &'static str, total: u64) -> ByteProgress {
        let template =
            "{prefix:>10} {wide_bar} {binary_bytes}/{binary_total_bytes} {binary_bytes_per_sec} {eta}";
        let style = ProgressStyle::with_template(template).expect("the template is valid");
        let bar = ProgressBar::new(total).with_style(style).with_prefix(label);
        bar.enable_steady_tick(Duration::from_millis(250));
        ByteProgress(bar)
    }

    /// Sets the progress. `total` may change between calls, as a better estimate becomes known.
    pub fn set_progress(&self, done: u64, total: u64) {
        self.0.set_length(total.max(done));
        self.0.set_position(done);
    }

    /// Wraps `input` so that reading it advances the bar.
    pub fn wrap_reader<R: std::io::Read>(&self, input: R) -> impl std::io::Read {
        self.0.wrap_read(input)
    }
}

/// A progress bar that counts keys. It is cleared on drop.
pub struct KeyProgress(ProgressBar);

impl KeyProgress {
    pub fn start(label: &'static str, total: u64) -> KeyProgress {
        let template = "{prefix:>10} {wide_bar} {human_pos}/{human_len} keys {per_sec} {eta}";
        let style = ProgressStyle::with_template(template).expect("the template is valid");
        let bar = ProgressBar::new(total).with_style(style).with_prefix(label);
        bar.enable_steady_tick(Duration::from_millis(250));
        KeyProgress(bar)
    }

    pub fn set_progress(&self, done: u64, total: u64) {
        self.0.set_length(total.max(done));
        self.0.set_position(done);
    }
}

impl Drop for KeyProgress {
    fn drop(&mut self) {
        self.0.finish_and_clear();
    }
}

/// A status line for an operation of unknown length. It is cleared on drop.
pub struct StatusLine(ProgressBar);

impl StatusLine {
    pub fn start(label: &'static str) -> StatusLine {
        let style =
            ProgressStyle::with_template("{prefix:>10} {spinner} {wide_msg}").expect("the template is valid");
        let line = ProgressBar::new_spinner().with_style(style).with_prefix(label);
        line.enable_steady_tick(Duration::from_millis(250));
        StatusLine(line)
    }

    pub fn set_message(&self, text: &str) {
        self.0.set_message(text.to_owned());
    }
}

impl Drop for StatusLine {
    fn drop(&mut self) {
        self.0.finish_and_clear();
    }
}

impl Drop for ByteProgress {
    fn drop(&mut self) {
        self.0.finish_and_clear();
    }
}
