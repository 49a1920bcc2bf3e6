//! Arguments of a script's command: positional ones, which include flags, and named ones.

use std::collections::{BTreeMap, VecDeque};
use std::error::Error;

use bytes::Bytes;
use goldenscript::{Argument, Command};

type Result<T> = std::result::Result<T, Box<dyn Error>>;

pub struct Args {
    positional: VecDeque<String>,
    named: BTreeMap<String, String>,
}

impl Args {
    pub fn from_command(command: &Command) -> Args {
        let mut args = Args { positional: VecDeque::new(), named: BTreeMap::new() };
        for argument in &command.args {
            match argument {
                Argument::Positional(arg) => args.positional.push_back(arg.clone()),
                Argument::KeyValue(name, arg) => {
                    args.named.insert(name.clone(), arg.clone());
                }
                _ => {}
            }
        }
        args
    }

    /// Takes the next positional argument.
    pub fn string(&mut self) -> Result<String> {
        self.positional.pop_front().ok_or_else(|| "missing argument".into())
    }

    pub fn bytes(&mut self) -> Result<Bytes> {
        to_bytes(&self.string()?)
    }

    pub fn number(&mut self) -> Result<i64> {
        Ok(self.string()?.parse()?)
    }

    /// Takes a flag from the positional arguments. Returns whether it was there.
    pub fn flag(&mut self, name: &str) -> bool {
        let index = self.positional.iter().position(|arg| arg == name);
        index.is_some_and(|index| self.positional.remove(index).is_some())
    }

    pub fn named(&mut self, name: &str) -> Option<String> {
        self.named.remove(name)
    }

    pub fn named_bytes(&mut self, name: &str) -> Result<Option<Bytes>> {
        self.named(name).map(|arg| to_bytes(&arg)).transpose()
    }

    /// Takes a named number. Returns 0 if it is absent.
    pub fn named_number(&mut self, name: &str) -> Result<i64> {
        Ok(self.named(name).map(|arg| arg.parse()).transpose()?.unwrap_or(0))
    }

    /// Takes a named argument that is one of `choices` or a number. Returns the index of the
    /// choice, the number, or 0 if it is absent.
    pub fn named_choice(&mut self, name: &str, choices: &[&str]) -> Result<i32> {
        self.named(name).map_or(Ok(0), |arg| choice(&arg, choices))
    }

    pub fn finish(self) -> Result<()> {
        match (self.positional.front(), self.named.keys().next()) {
            (None, None) => Ok(()),
            (Some(arg), _) | (_, Some(arg)) => Err(format!("unexpected argument {arg:?}").into()),
        }
    }
}

pub fn choice(arg: &str, choices: &[&str]) -> Result<i32> {
    match choices.iter().position(|choice| *choice == arg) {
        Some(index) => Ok(index as i32),
        None => arg.parse().map_err(|_| format!("expected one of {choices:?}, got {arg:?}").into()),
    }
}

fn to_bytes(arg: &str) -> Result<Bytes> {
    let byte = |c: char| {
        u8::try_from(u32::from(c)).map_err(|_| format!("character {c:?} does not fit in a byte").into())
    };
    arg.chars().map(byte).collect::<Result<Vec<u8>>>().map(Bytes::from)
}
