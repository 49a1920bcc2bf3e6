//! Masks what looks like a secret in a command line.
//!
//! An argument can be a script, a connection string or JSON, each with its own quoting. The mask
//! therefore covers all of the argument from the start of a secret value.

use std::collections::BTreeSet;
use std::ops::Range;

const MASK: &str = "***";

/// Text that marks a secret anywhere in a name, once its separators are removed.
const SECRET_PARTS: [&str; 10] = [
    "passw",
    "passphrase",
    "pwd",
    "secret",
    "token",
    "credential",
    "apikey",
    "accesskey",
    "privatekey",
    "webhook",
];
/// Text that marks a secret only at the end of a name, unlike in `--keyspace` or `--author`.
const SECRET_ENDINGS: [&str; 11] =
    ["pass", "pw", "key", "auth", "authorization", "bearer", "cookie", "creds", "jwt", "sig", "signature"];
/// Endings of names whose value only says where a secret is.
const LOCATION_ENDINGS: [&str; 4] = ["file", "path", "dir", "stdin"];
/// Prefixes of programs and subcommands, with the option that precedes their password.
const SHORT_OPTIONS: [(&str, &str); 10] = [
    ("curl", "-b"),
    ("mysql", "-p"),
    ("mariadb", "-p"),
    ("mongo", "-p"),
    ("sshpass", "-p"),
    ("login", "-p"),
    ("redis-cli", "-a"),
    ("valkey-cli", "-a"),
    ("sqlcmd", "-P"),
    ("ldap", "-w"),
];
const REDIS_PROGRAMS: [&str; 2] = ["redis-cli", "valkey-cli"];
/// Words of Redis commands, in any case, after which any argument can be a password.
const REDIS_WORDS: [&str; 6] = ["auth", "auth2", "masterauth", "primaryauth", "requirepass", "setuser"];

/// What follows a name.
#[derive(Clone, Copy)]
enum Value {
    Secret,
    /// `NAME`, `NAME:PASSWORD`, or `KEY:`, which is how many APIs take their key.
    User,
}

impl Value {
    fn of(name: &str) -> Option<Value> {
        let compact = name.to_ascii_lowercase().replace(['-', '_', '.'], "");
        let ends_with = |endings: &[&str]| endings.iter().any(|ending| compact.ends_with(ending));

        if name.starts_with("--no-") || ends_with(&LOCATION_ENDINGS) {
            None
        } else if ends_with(&SECRET_ENDINGS) || SECRET_PARTS.iter().any(|part| compact.contains(part)) {
            Some(Value::Secret)
        } else {
            // Short options can be combined, as in `curl -su`.
            let is_short_user = name.starts_with('-') && (name.ends_with('u') || name == "-U");
            (is_short_user || compact.ends_with("user")).then_some(Value::User)
        }
    }

    /// Returns the offset of the secret in a text that starts with this value.
    fn secret_in(self, text: &str) -> Option<usize> {
        match self {
            Value::Secret => Some(0),
            Value::User => {
                let (name, password) = text.split(char::is_whitespace).next()?.split_once(':')?;
                Some(if password.trim_matches(['"', '\'']).is_empty() { 0 } else { name.len() + 1 })
            }
        }
    }
}

/// Masks the arguments of one command, in their order.
#[derive(Default)]
pub struct Masker {
    /// The previous argument was an option that takes this value.
    expected: Option<Value>,
    /// The [`SHORT_OPTIONS`] of the programs that were named so far.
    short_options: BTreeSet<&'static str>,
    /// One of [`REDIS_PROGRAMS`] was named.
    is_redis: bool,
    /// All further arguments are secret.
    masks_rest: bool,
}

impl Masker {
    pub fn mask(&mut self, argument: &str) -> String {
        if self.masks_rest {
            return MASK.to_owned();
        }

        // An expected value is scanned too, because the previous option may have been a switch.
        let expected = self.expected.take().and_then(|value| value.secret_in(argument));
        let secret = expected.into_iter().chain(self.find_secret(argument)).min();
        let mut shown = secret.unwrap_or(argument.len());

        let mut masked = String::new();
        for word in argument.split_inclusive(char::is_whitespace) {
            let end = shown.min(word.len());
            shown -= end;
            match find_url_password(word).filter(|password| password.start < end) {
                Some(Range { start, end: at }) if at < end => {
                    masked.extend([&word[..start], MASK, &word[at..end]])
                }
                Some(Range { start, .. }) => masked += &word[..start],
                None => masked += &word[..end],
            }
        }
        if secret.is_some() { masked + MASK } else { masked }
    }

    /// Returns the offset of the first secret that follows its name within `argument`.
    fn find_secret(&mut self, argument: &str) -> Option<usize> {
        let is_separator = |character: char| !character.is_alphanumeric() && !"-_.".contains(character);
        let mut next = 0;

        for piece in argument.split_inclusive(is_separator) {
            let start = next;
            next += piece.len();
            let name = piece.trim_end_matches(is_separator);
            let rest = &argument[start + name.len()..];

            self.is_redis |= REDIS_PROGRAMS.iter().any(|program| name.starts_with(program));
            let is_key = rest.starts_with([':', '/']);
            if self.is_redis && !is_key && REDIS_WORDS.iter().any(|word| name.eq_ignore_ascii_case(word)) {
                self.masks_rest = true;
                return (!rest.is_empty()).then_some(start + name.len());
            }

            let programs = SHORT_OPTIONS.iter().filter(|(program, _)| name.starts_with(program));
            self.short_options.extend(programs.map(|(_, option)| option));
            if let Some(option) = self.short_options.iter().find(|option| name.starts_with(**option)) {
                let end = start + option.len();
                self.expected = (end == argument.len()).then_some(Value::Secret);
                return (end < argument.len()).then_some(end);
            }

            // A user can follow its short option directly, as in `curl -uNAME:PASSWORD`.
            if (name.starts_with("-u") || name.starts_with("-U")) && rest.starts_with(':') {
                let user = start + "-u".len();
                return Some(user + Value::User.secret_in(&argument[user..])?);
            }

            // The user or host of a URL is no name of a value.
            let is_in_authority = argument[..start].ends_with("//") && rest.starts_with(':');
            let Some(value) = Value::of(name).filter(|_| !is_in_authority) else { continue };
            if name.starts_with('-') && rest.is_empty() {
                self.expected = Some(value);
            } else if let Some(text) = value_after(name, rest)
                && let Some(offset) = value.secret_in(text)
            {
                return Some(argument.len() - text.len() + offset);
            }
        }
        None
    }
}

/// Returns the text from the value on in `NAME=x`, `"NAME": x`, `--NAME x` and `NAME 'x'`.
fn value_after<'a>(name: &str, rest: &'a str) -> Option<&'a str> {
    let rest = rest.trim_start_matches(['"', '\'', '\\', ']']).trim_start();
    let assigned = rest.strip_prefix(['=', ':']).map(str::trim_start);
    assigned.or((name.starts_with('-') || rest.starts_with(['"', '\''])).then_some(rest))
}

/// Finds the password in `[SCHEME://]USER:PASSWORD@HOST`, or the token in `https://TOKEN@HOST`. The
/// last `@` counts, because passwords are often not escaped.
fn find_url_password(word: &str) -> Option<Range<usize>> {
    let end = word.rfind('@')?;
    let start = word[..end].find("://").map_or(0, |index| index + "://".len());
    let (scheme, user_info) = word[..end].split_at(start);

    match user_info.find(':').filter(|colon| colon + 1 < user_info.len()) {
        Some(colon) => Some(start + colon + 1..end),
        None => (scheme.contains("http") && !user_info.contains('/')).then_some(start..end),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mask(line: &str) -> String {
        let mut masker = Masker::default();
        let words = shell_words::split(line).expect("the quotes are balanced");
        words.iter().map(|word| masker.mask(word)).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn secrets_are_masked_in_urls_options_and_scripts() {
        for (line, expected) in [
            ("app --db=postgres://app:x@y/ä@db/shop -v", "app --db=postgres://app:***@db/shop -v"),
            ("app redis://:x@cache app:x@tcp(db)/shop", "app redis://:***@cache app:***@tcp(db)/shop"),
            ("git pull https://x@git.example/a", "git pull https://***@git.example/a"),
            ("app jdbc:mysql://db/a?user=a&password=x", "app jdbc:mysql://db/a?user=a&password=***"),
            ("app mysql://db:1/a?password=x@y", "app mysql://db:***"),
            ("app --password 'x y' --API-Key=x -v", "app --password *** --API-Key=*** -v"),
            ("app --ask-pass --token x -v", "app --ask-pass *** *** -v"),
            ("env PGPASSWORD=x java -Ddb.pass=x:y@z App", "env PGPASSWORD=*** java -Ddb.pass=*** App"),
            (r#"sh -c 'app --secret "x y"; ls' sh"#, "sh -c app --secret *** sh"),
            ("psql 'host=db password = x'", "psql host=db password = ***"),
            (r#"psql -c "ALTER ROLE a PASSWORD 'x'""#, "psql -c ALTER ROLE a PASSWORD ***"),
            ("curl -su a:x -H 'Authorization: Bearer x'", "curl -su a:*** -H Authorization: ***"),
            (r#"curl --user=a:x -d '{"token": "x"}'"#, r#"curl --user=a:*** -d {"token": ***"#),
            ("curl -U a:x -ua:x -b id=x -v", "curl -U a:*** -ua:*** -b *** -v"),
            ("curl -u x: -ux: https://x:@api.example", "curl -u *** -u*** https://***@api.example"),
            ("redis-cli AUTH x", "redis-cli AUTH ***"),
            ("redis-cli auth app x", "redis-cli auth *** ***"),
            ("sh -c 'valkey-cli Auth app x'", "sh -c valkey-cli Auth***"),
            ("redis-cli config set requirepass x", "redis-cli config set requirepass ***"),
            ("redis-cli acl setuser app >x", "redis-cli acl setuser *** ***"),
            ("/bin/mysqldump -u app -p!x shop", "/bin/mysqldump -u app -p*** shop"),
            ("redis-cli -p 1 -a x save", "redis-cli -p 1 -a *** save"),
        ] {
            assert_eq!(mask(line), expected);
        }
    }

    #[test]
    fn ordinary_arguments_stay() {
        for line in [
            "rotate-secrets.sh --password-file /run/secrets/db --keyspace shop --author größe",
            "ssh -p 22 app@db ls",
            "redis-cli del author auth/sessions",
            "gcloud auth list",
            "pg_dump --no-password postgres://app@db:5432/shop --user app",
            "curl http://auth:8080/token https://example.com/@app",
        ] {
            assert_eq!(mask(line), line);
        }
    }
}
