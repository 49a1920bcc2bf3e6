//! User credentials and the password prompt.

use std::sync::OnceLock;

use clap::Args;
use tenure_client::Client;

use crate::failure::Failure;

#[derive(Args)]
pub struct Login {
    /// User to authenticate as; prompts for the password unless it is given here or in --password
    #[arg(long, value_name = "NAME[:PASSWORD]", env = "TENURE_USER", hide_env_values = true)]
    user: Option<String>,
    /// Password for --user
    #[arg(long, value_name = "PASSWORD", env = "TENURE_PASSWORD", hide_env_values = true)]
    password: Option<String>,
    /// Caches the entered password, so that the user is prompted only once.
    #[arg(skip)]
    prompted_password: OnceLock<String>,
}

impl Login {
    pub fn new(user: Option<String>) -> Login {
        Login { user, password: None, prompted_password: OnceLock::new() }
    }

    pub fn has_user(&self) -> bool {
        self.user.as_ref().is_some_and(|user| !user.is_empty())
    }

    /// Makes the client authenticate as the configured user, if there is one.
    pub fn apply_to(&self, client: Client) -> Result<Client, Failure> {
        Ok(match self.user()? {
            Some((name, password)) => client.as_user(name, password),
            None => client,
        })
    }

    /// Returns the user name and password, if a user is set. Prompts for a missing password.
    pub fn user(&self) -> Result<Option<(String, String)>, Failure> {
        let Some(user) = self.user.as_ref().filter(|user| !user.is_empty()) else { return Ok(None) };
        if let Some(password) = self.separate_password() {
            return Ok(Some((user.clone(), password.clone())));
        }
        if let Some((name, password)) = user.split_once(':') {
            return Ok(Some((name.to_owned(), password.to_owned())));
        }

        // The answer is kept, so that the user is prompted only once.
        let password = match self.prompted_password.get() {
            Some(password) => password,
            None => {
                let remedy = "give the user as NAME:PASSWORD or, for --user, set TENURE_PASSWORD";
                let entered = prompt_password(&format!("Password of {user}: "), remedy)?;
                self.prompted_password.get_or_init(|| entered)
            }
        };
        Ok(Some((user.clone(), password.clone())))
    }

    /// Returns `--password` or its variable. The variable belongs to another user if `--user` has a
    /// password of its own.
    fn separate_password(&self) -> Option<&String> {
        let is_inherited = |value: &Option<String>, name| *value == std::env::var(name).ok();
        let has_own_password = self.user.as_ref().is_some_and(|user| user.contains(':'))
            && !is_inherited(&self.user, "TENURE_USER");
        self.password
            .as_ref()
            .filter(|_| !(has_own_password && is_inherited(&self.password, "TENURE_PASSWORD")))
    }

    /// Returns the environment variables that pass these credentials on to a child process.
    pub fn environment(&self) -> impl Iterator<Item = (&'static str, String)> {
        let mut user = self.user.as_deref();
        let mut password = self.separate_password().or(self.prompted_password.get()).map(String::as_str);

        // Split `NAME:PASSWORD`, or the child would inherit another user's password or log this one.
        if password.is_none()
            && let Some((name, own_password)) = user.and_then(|user| user.split_once(':'))
        {
            (user, password) = (Some(name), Some(own_password));
        }

        let values = [("TENURE_USER", user), ("TENURE_PASSWORD", password)];
        values.into_iter().filter_map(|(name, value)| Some((name, value?.to_owned())))
    }
}

/// Reads a password from the terminal without showing it. Without a terminal, fails with `remedy`.
pub fn prompt_password(prompt: &str, remedy: &str) -> Result<String, Failure> {
    rpassword::prompt_password(prompt)
        .map_err(|error| Failure::failed(format!("cannot prompt for a password: {error}; {remedy}")))
}
