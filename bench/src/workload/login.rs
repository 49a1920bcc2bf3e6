//! Logs in as many different users. Each first login makes the server compare a hash that is slow to
//! calculate on purpose.

use clap::Args;
use tenure_proto::etcdserverpb::{AuthUserAddRequest, AuthUserChangePasswordRequest, AuthenticateRequest};

use crate::failure::Failure;
use crate::grpc::{Connection, Method};
use crate::outcome::Outcome;
use crate::run::{Caller, Ticket};
use crate::session::Session;

const PASSWORD: &str = "tenure-bench";
/// Bcrypt hash of the password with etcd's default cost of 10, in base64.
const HASH: &str = "JDJiJDEwJGFiY2RlZmdoaWprbG1ub3BxcnN0dXVFSGFmUHJQQk4yTm80N2NERXlrQnF0cVNBQWtJcFV1";

#[derive(Args, Clone, Debug)]
pub(crate) struct Login {
    /// Number of users to create and authenticate as; requires --user with the role root
    #[arg(long, default_value_t = 2000, value_parser = clap::value_parser!(u64).range(1..=100_000))]
    users: u64,
}

impl Login {
    /// Creates the users and measures their logins. The users are not removed afterwards.
    pub(crate) async fn run(&self, session: &Session) -> Result<Outcome, Failure> {
        let connections = session.connect().await?;
        session.prepare("users", self.users, &connections, create_user).await?;

        let callers = session.callers(&connections, |connection, _| LoginCaller {
            authenticate: connection.method("/etcdserverpb.Auth/Authenticate"),
            users: self.users,
        });
        let measured = session.drive("login", callers).await?;
        Ok(Outcome::from_requests(session, "login", measured))
    }
}

fn user_name(number: u64) -> String {
    format!("tenure-bench-{number}")
}

/// Creates a user. The server hashes the first password itself, so `--bcrypt-cost 4` shortens this.
async fn create_user(connection: &Connection, number: u64) -> Result<(), Failure> {
    let name = user_name(number);
    let user = AuthUserAddRequest { name: name.clone(), password: PASSWORD.into(), ..Default::default() };
    connection.method("/etcdserverpb.Auth/UserAdd").call(&user).await?;

    // Set a precomputed hash, so that logins cost the same whatever the server's bcrypt cost.
    let change = AuthUserChangePasswordRequest { name, hashed_password: HASH.into(), ..Default::default() };
    connection.method("/etcdserverpb.Auth/UserChangePassword").call(&change).await.map(drop)
}

struct LoginCaller {
    authenticate: Method,
    users: u64,
}

impl Caller for LoginCaller {
    async fn step(&mut self, ticket: Ticket) -> Result<&'static str, Failure> {
        let name = user_name(ticket.number % self.users);
        self.authenticate.call(&AuthenticateRequest { name, password: PASSWORD.into() }).await?;
        Ok("login")
    }
}
