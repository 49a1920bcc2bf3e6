//! Settings of authentication and of the audit log. The files that they name are checked by
//! `serve/security.rs`.
//!
//! A setting that would break authentication is an error. One that merely has no effect is a
//! warning, because members that were started with it must be able to restart.

use std::path::PathBuf;
use std::time::Duration;

use super::flags::SecurityFlags;
use super::{AuditedCalls, Auth, ClusterState, Config, Error, JwtSettings, TokenKind};

/// Default of `--auth-token-ttl`, in seconds.
pub(super) const TOKEN_TTL_DEFAULT_S: u32 = 86_400;

/// Builds the authentication and audit settings. `--auth-token` has the form `TYPE[,OPTIONS]`.
pub(super) fn parse_auth_flags(flags: &SecurityFlags, warnings: &mut Vec<String>) -> Result<Auth, Error> {
    let lifetime = Duration::from_secs(u64::from(flags.auth_token_ttl));
    let (kind, options) = flags.auth_token.split_once(',').unwrap_or((&flags.auth_token, ""));
    let tokens = match kind {
        "" => TokenKind::None,
        "simple" => TokenKind::Simple { lifetime },
        "jwt" => TokenKind::Jwt(
            parse_jwt_options(options).map_err(|reason| Error::check(format!("--auth-token: {reason}")))?,
        ),
        other => {
            return Err(Error::check(format!("unknown --auth-token {other:?}; expected simple or jwt")));
        }
    };

    let path = |value: &Option<String>| value.as_deref().filter(|path| !path.is_empty()).map(PathBuf::from);
    let auth = Auth {
        tokens,
        bcrypt_cost: flags.bcrypt_cost,
        initial: flags.initial_auth,
        root_password: None,
        recover_root: path(&flags.recover_root),
        is_legacy: flags.legacy_etcd_auth,
        audit_log: path(&flags.audit_log),
        audited: flags.audit_log_calls,
    };
    warn_ineffective_settings(flags, &auth, options, warnings);
    Ok(auth)
}

/// Warns about authentication and audit flags that have no effect in this combination.
fn warn_ineffective_settings(
    flags: &SecurityFlags,
    auth: &Auth,
    token_options: &str,
    warnings: &mut Vec<String>,
) {
    let jwt = match &auth.tokens {
        TokenKind::Jwt(jwt) => Some(jwt),
        TokenKind::Simple { .. } | TokenKind::None => None,
    };

    let mut warn = |text: &str| warnings.push(text.to_owned());
    if auth.audit_log.is_none() && auth.audited != AuditedCalls::None {
        warn("--audit-log-calls has no effect without --audit-log; set --audit-log to a file path");
    }
    if jwt.is_none() && !token_options.is_empty() {
        warn(
            "the options of --auth-token have no effect without jwt; for simple tokens, set --auth-token-ttl",
        );
    }
    if jwt.is_some() && flags.auth_token_ttl != TOKEN_TTL_DEFAULT_S {
        warn("--auth-token-ttl has no effect on JSON Web Tokens; set ttl=DURATION in --auth-token");
    }
    if jwt.is_some_and(|jwt| jwt.method.starts_with("HS") && jwt.public_key.is_some()) {
        warn("pub-key in --auth-token has no effect with an HMAC sign-method; priv-key is the shared secret");
    }
}

impl Auth {
    /// Returns the name of the setting that asks for authentication from the start.
    pub fn initial_setting(&self) -> Option<&str> {
        let variable = self.root_password.as_ref().map(|root| root.variable.as_str());
        variable.or(self.initial.map(|_| "--initial-auth"))
    }
}

impl Config {
    /// Does [`Config::check_root_can_log_in`] for a member that may found a cluster.
    pub(super) fn check_initial_auth(&self) -> Result<(), Error> {
        if self.initial_cluster_state() == ClusterState::Existing {
            Ok(())
        } else {
            self.check_root_can_log_in()
        }
    }

    /// Checks that an administrator could log in once `--initial-auth` has enabled authentication.
    pub fn check_root_can_log_in(&self) -> Result<(), Error> {
        let Auth { initial, root_password, recover_root, .. } = &self.auth;
        let accepts_certificates = self.listen.client_tls.as_ref().is_some_and(|tls| tls.common_name_is_user);
        if initial.is_none() || accepts_certificates || root_password.is_some() || recover_root.is_some() {
            return Ok(());
        }

        Err(Error::check(
            "--initial-auth=root-certificate would lock out all clients, because this member does not \
             authenticate them by certificate; set --cert-file, --key-file, --trusted-ca-file and \
             --client-cert-auth"
                .to_owned(),
        ))
    }
}

/// etcd's lifetime of a JSON Web Token.
const JWT_LIFETIME: Duration = Duration::from_mins(5);

/// Parses the options of JSON Web Tokens, `NAME=VALUE` separated by commas.
fn parse_jwt_options(options: &str) -> Result<JwtSettings, String> {
    let mut jwt =
        JwtSettings { method: String::new(), private_key: None, public_key: None, lifetime: JWT_LIFETIME };

    for option in options.split(',').filter(|option| !option.is_empty()) {
        let Some(pair) = option.split_once('=') else {
            return Err(format!("invalid option {option:?}; expected NAME=VALUE"));
        };
        match pair {
            ("sign-method", method) => method.clone_into(&mut jwt.method),
            ("priv-key", path) => jwt.private_key = Some(path.into()),
            ("pub-key", path) => jwt.public_key = Some(path.into()),
            ("ttl", ttl) => jwt.lifetime = tenure_units::parse_duration(ttl)?,
            (name, _) => {
                return Err(format!(
                    "unknown option {name:?}; valid options are sign-method, priv-key, pub-key and ttl"
                ));
            }
        }
    }

    if jwt.method.is_empty() {
        return Err("jwt needs sign-method=..., such as sign-method=RS256,priv-key=FILE".to_owned());
    }
    if jwt.lifetime < Duration::from_secs(1) {
        return Err(format!("ttl must be at least 1s, got {:?}", jwt.lifetime));
    }
    Ok(jwt)
}
