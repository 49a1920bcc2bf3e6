//! The connection between `tenure` and its supervisor process: lines of text over a Unix socket,
//! which is the supervisor's standard input. The command's standard input is passed over the socket
//! as a file descriptor. The socket closes when either process dies, whatever the cause.

use std::io::{IoSlice, IoSliceMut, Write};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use rustix::cmsg_space;
use rustix::io::{FdFlags, fcntl_setfd};
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage,
    SendFlags, recvmsg, sendmsg,
};
use rustix::process::{Pid, Signal};
use rustix::time::{ClockId, clock_gettime};
use tokio::io::{AsyncBufReadExt, BufReader, Lines};

use crate::signals;

/// Advances while the machine is suspended, like the clock of sessions.
#[cfg(target_os = "linux")]
const CLOCK: ClockId = ClockId::Boottime;
#[cfg(not(target_os = "linux"))]
const CLOCK: ClockId = ClockId::Monotonic;

/// Returns the time since the machine's start. All processes of the machine see the same clock.
pub fn now() -> Duration {
    let now = clock_gettime(CLOCK);
    let seconds = u64::try_from(now.tv_sec).unwrap_or_default();
    Duration::new(seconds, u32::try_from(now.tv_nsec).unwrap_or_default())
}

/// An instruction to the supervisor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Instruction {
    /// Pass the signal on to the command.
    Signal(Signal),
    /// Ask all processes to stop at `stop`, and kill them at `kill`. Both are times of the clock of
    /// [`now`], and replace the previous ones.
    Deadline { stop: Duration, kill: Duration },
    /// Stop the command, which has exceeded `--timeout`.
    TimeOut,
    /// Kill all processes.
    Kill,
}

/// A message from the supervisor to `tenure`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Report {
    /// The command was started as this process.
    Started(Pid),
    /// The command's own process has exited. Its descendants may still run.
    Exited,
    /// The `stop` time of the last [`Instruction::Deadline`] passed without a newer one, so the command was
    /// asked to stop.
    Expired,
    /// The command has left background processes, which are stopped although nobody has asked for that.
    Abandoned,
    /// A line for the user.
    Warning(String),
}

/// A message that fits on one line.
pub trait Message: Sized {
    fn encode(&self) -> String;

    /// Parses a message. Returns `None` if the line is not a valid one.
    fn decode(line: &str) -> Option<Self>;
}

impl Message for Instruction {
    fn encode(&self) -> String {
        match self {
            Instruction::Signal(signal) => format!("signal {}", signals::name(*signal)),
            Instruction::Deadline { stop, kill } => {
                format!("until {} {}", stop.as_millis(), kill.as_millis())
            }
            Instruction::TimeOut => "timeout".into(),
            Instruction::Kill => "kill".into(),
        }
    }

    fn decode(line: &str) -> Option<Instruction> {
        let mut words = line.split(' ');
        let instruction = match words.next()? {
            "signal" => Instruction::Signal(signals::from_name(words.next()?)?),
            "until" => {
                let mut parse_time = || Some(Duration::from_millis(words.next()?.parse().ok()?));
                Instruction::Deadline { stop: parse_time()?, kill: parse_time()? }
            }
            "timeout" => Instruction::TimeOut,
            "kill" => Instruction::Kill,
            _ => return None,
        };

        words.next().is_none().then_some(instruction)
    }
}

impl Message for Report {
    fn encode(&self) -> String {
        match self {
            Report::Started(pid) => format!("started {}", pid.as_raw_nonzero()),
            Report::Exited => "exited".into(),
            Report::Expired => "expired".into(),
            Report::Abandoned => "abandoned".into(),
            Report::Warning(text) => format!("warning {}", text.replace('\n', " ")),
        }
    }

    fn decode(line: &str) -> Option<Report> {
        match line.split_once(' ') {
            None if line == "exited" => Some(Report::Exited),
            None if line == "expired" => Some(Report::Expired),
            None if line == "abandoned" => Some(Report::Abandoned),
            // As a process group, 1 would stand for all processes.
            Some(("started", pid)) => {
                pid.parse().ok().filter(|pid| *pid > 1).and_then(Pid::from_raw).map(Report::Started)
            }
            Some(("warning", text)) => Some(Report::Warning(text.to_owned())),
            _ => None,
        }
    }
}

/// One end of the connection.
pub struct Control {
    lines: Lines<BufReader<tokio::net::UnixStream>>,
    /// A second handle of the socket for writing. Tokio's own handle would refuse to write before
    /// it has polled the socket once.
    writer: UnixStream,
}

impl Control {
    /// Wraps one end of the socket. Must be called within a Tokio runtime.
    pub fn new(socket: UnixStream) -> std::io::Result<Control> {
        socket.set_nonblocking(true)?;
        let writer = socket.try_clone()?;
        Ok(Control { lines: BufReader::new(tokio::net::UnixStream::from_std(socket)?).lines(), writer })
    }

    /// Returns the next message, or `None` once the other process is gone. Cancel-safe. Skips lines
    /// that cannot be decoded.
    pub async fn next<M: Message>(&mut self) -> Option<M> {
        while let Ok(Some(line)) = self.lines.next_line().await {
            if let Some(message) = M::decode(&line) {
                return Some(message);
            }
        }
        None
    }

    /// Sends a message without blocking. Delivery is best effort: the message is dropped if the
    /// socket is closed or its buffer is full.
    pub fn send(&self, message: &impl Message) {
        let _ = (&self.writer).write(format!("{}\n", message.encode()).as_bytes());
    }
}

/// Sends a file descriptor. This must be the first use of the socket.
pub fn send_fd(mut socket: &UnixStream, file: impl AsFd) -> std::io::Result<()> {
    let files = [file.as_fd()];
    let mut space = [MaybeUninit::uninit(); cmsg_space!(ScmRights(1))];
    let mut ancillary = SendAncillaryBuffer::new(&mut space);
    ancillary.push(SendAncillaryMessage::ScmRights(&files));

    // Ancillary data needs at least one byte of regular data to travel with.
    sendmsg(socket, &[IoSlice::new(b"\n")], &mut ancillary, SendFlags::empty())?;
    socket.flush()
}

/// Receives the file descriptor that [`send_fd`] sent. Blocks until it arrives.
pub fn receive_fd(socket: &UnixStream) -> std::io::Result<OwnedFd> {
    let mut space = [MaybeUninit::uninit(); cmsg_space!(ScmRights(1))];
    let mut ancillary = RecvAncillaryBuffer::new(&mut space);
    recvmsg(socket, &mut [IoSliceMut::new(&mut [0])], &mut ancillary, RecvFlags::empty())?;

    let mut files = ancillary.drain().filter_map(|message| match message {
        RecvAncillaryMessage::ScmRights(files) => Some(files),
        _ => None,
    });
    let file = files.next().and_then(|mut files| files.next());
    let file = file.ok_or_else(|| std::io::Error::other("no file descriptor was received"))?;

    // macOS cannot set this flag while receiving. No process is spawned in between.
    fcntl_setfd(&file, FdFlags::CLOEXEC)?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_messages_round_trip() {
        let deadline =
            Instruction::Deadline { stop: Duration::from_millis(1), kill: Duration::from_millis(2) };
        for instruction in [
            Instruction::Signal(Signal::HUP),
            Instruction::Signal(Signal::TERM),
            deadline,
            Instruction::TimeOut,
            Instruction::Kill,
        ] {
            assert_eq!(Instruction::decode(&instruction.encode()), Some(instruction));
        }
        let started = Report::Started(Pid::from_raw(7).unwrap());
        for report in
            [started, Report::Exited, Report::Expired, Report::Abandoned, Report::Warning("two words".into())]
        {
            assert_eq!(Report::decode(&report.encode()), Some(report));
        }
        for line in ["", "kill all", "signal", "signal 9", "until 1", "until x 2"] {
            assert_eq!(Instruction::decode(line), None, "{line:?}");
        }
    }

    #[test]
    fn file_descriptor_is_passed_over_the_socket() {
        let (sender, receiver) = UnixStream::pair().unwrap();
        let mut file = tempfile::tempfile().unwrap();

        send_fd(&sender, &file).unwrap();
        let mut received = std::fs::File::from(receive_fd(&receiver).unwrap());
        received.write_all(b"seen").unwrap();

        let mut text = String::new();
        std::io::Seek::rewind(&mut file).unwrap();
        std::io::Read::read_to_string(&mut file, &mut text).unwrap();
        assert_eq!(text, "seen");
    }
}
