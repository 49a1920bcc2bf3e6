//! Login tokens of the lost history neither hang their clients nor outlive a password change.

use serde_json::json;
use tenure_harness::http::Request;

use super::*;

fn call_as(server: &Server, token: &str, path: &str, request: &Value) -> Value {
    let headers = format!("Authorization: {token}\r\n");
    let body = request.to_string();
    let response =
        Request { headers: &headers, ..Request::post(path, &body) }.send(server.launch.client_port);
    serde_json::from_str(&response.body).unwrap()
}

fn log_in(server: &Server) -> String {
    let response = call(server, "/v3/auth/authenticate", r#"{"name": "root", "password": "secret"}"#);
    response["token"].as_str().unwrap().to_owned()
}

/// Returns the error of a write with `token`, or `None` if it succeeds.
fn write_error(server: &Server, token: &str) -> Option<String> {
    call_as(server, token, "/v3/kv/put", &json!({ "key": "aw==" }))["message"].as_str().map(str::to_owned)
}

fn start_with_auth(flags: &[&str]) -> Server {
    let server = Cluster::start_with(1, &[&["--bcrypt-cost=4"], flags].concat()).members.remove(0);
    call(&server, "/v3/auth/user/add", r#"{"name": "root", "password": "secret"}"#);
    call(&server, "/v3/auth/user/grant", r#"{"user": "root", "role": "root"}"#);
    call(&server, "/v3/auth/enable", "{}");
    server
}

#[test]
fn token_is_invalid_after_force_new_cluster() {
    let mut server = start_with_auth(&[]);
    let token = log_in(&server);

    restart_with(&mut server, &[FORCE]);
    assert_eq!(write_error(&server, &token).as_deref(), Some("etcdserver: invalid auth token"));
    assert_eq!(write_error(&server, &log_in(&server)), None);
}

#[test]
fn jwt_of_the_lost_history_is_valid_until_the_password_changes() {
    let key = tempfile::NamedTempFile::new().unwrap().into_temp_path();
    std::fs::write(&key, "k".repeat(40)).unwrap();
    let mut server =
        start_with_auth(&[&format!("--auth-token=jwt,priv-key={},sign-method=HS256", key.display())]);
    let backup = tempfile::NamedTempFile::new().unwrap().into_temp_path();
    run_ok(&[
        "snapshot",
        "save",
        backup.to_str().unwrap(),
        "--user=root:secret",
        "--endpoints",
        &server.endpoint(),
    ]);

    // The token gets an auth revision that the backup does not know.
    for name in ["a", "b", "c"] {
        call_as(&server, &log_in(&server), "/v3/auth/role/add", &json!({ "name": name }));
    }
    let token = log_in(&server);

    server.kill();
    restore_in_place(&server, &backup, &[]);
    server.restart();
    assert_eq!(write_error(&server, &token), None);

    call_as(&server, &token, "/v3/auth/user/changepw", &json!({ "name": "root", "password": "other" }));
    assert_eq!(write_error(&server, &token).as_deref(), Some("etcdserver: invalid auth token"));
}
