//! A recovery waits for former holders, and revives none of them.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::json;
use tenure_harness::http::Request;

use super::*;

pub fn ok(server: &Server, line: &str) -> String {
    let endpoint = server.endpoint();
    run_ok(&line.split(' ').chain(["--endpoints", &endpoint]).collect::<Vec<_>>()).trim().to_owned()
}

pub fn open_session(server: &Server, ttl_s: u32) -> Value {
    let request = json!({"ttl": ttl_s, "labels": {"host": "app-1"}});
    call(server, "/v1/sessions/open", &request.to_string())["session"]["id"].take()
}

/// Opens a session that holds the lock `name`, and returns its id in hexadecimal.
pub fn hold(server: &Server, name: &str, ttl_s: u32) -> String {
    let session = open_session(server, ttl_s);
    let request = json!({"locks": [{"name": name}], "session_id": session, "owner_id": "a"});
    let response = call(server, "/v1/locks/acquire", &request.to_string());
    assert!(response["grants"].is_array(), "{response}");
    format!("{:x}", session.as_str().unwrap().parse::<i64>().unwrap())
}

pub fn v2(server: &Server, method: &str, path: &str) -> Value {
    let path = format!("/v2/keys{path}");
    let response =
        Request { method, host: "localhost", ..Request::get(&path) }.send(server.launch.client_port);
    serde_json::from_str::<Value>(&response.body).unwrap()["node"].take()
}

/// Starts a member without `--recovery-wait`, and checks how long it says that it waits.
fn assert_default_wait(server: &mut Server, seconds: u32) {
    server.launch.wrapper = ["env", "-u", "TENURE_RECOVERY_WAIT"].map(str::to_owned).into();
    server.spawn();
    assert_waits(server, &format!("waiting {seconds} s before the recovered cluster starts, until 20"));
    server.kill();
    server.launch.wrapper.clear();
}

#[test]
fn recovery_waits_a_minute_or_for_the_longest_holder() {
    let mut server = Server::start();
    let empty = save(&server);
    ok(&server, "lease grant 1h");
    ok(&server, "lease grant 100s");
    let with_leases = save(&server);
    let session = hold(&server, "nightly", 7_200);
    let with_session = save(&server);

    server.kill();
    server.launch.extra_flags = vec![FORCE.to_owned()];
    assert_default_wait(&mut server, 7_200);
    assert!(server.latest_log().contains("have stopped; it takes that long because of"));
    assert!(server.latest_log().contains("--recovery-wait=100s"));
    server.launch.extra_flags.clear();

    for (backup, seconds) in [(&empty, 60), (&with_leases, 100)] {
        assert!(!restore_in_place(&server, backup, &[]).contains("--recovery-wait"));
        assert_default_wait(&mut server, seconds);
    }

    let warnings = restore_in_place(&server, &with_session, &[]);
    let name = format!("session {session} (TTL 7200 s, holds the lock \"nightly\", on the host \"app-1\")");
    assert!(warnings.contains(&name) && warnings.contains("--recovery-wait=100s"), "{warnings}");
}

#[test]
fn recovery_ends_the_leases_of_holders_and_keeps_all_others() {
    let mut server = Server::start_with(&["--enable-v2"]);
    let [short, keyless, long] =
        ["120s", "30s", "121s"].map(|ttl| ok(&server, &format!("lease grant {ttl}")));
    ok(&server, &format!("put leader a --lease {short}"));
    ok(&server, &format!("put event a --lease {long}"));
    let [short_session, long_session] =
        [("short", 60), ("long", 3_600)].map(|(name, ttl_s)| hold(&server, name, ttl_s));

    v2(&server, "PUT", "/leader?value=a&ttl=120");
    v2(&server, "PUT", "/members?dir=true&ttl=60");
    v2(&server, "PUT", "/members/a?value=a");
    v2(&server, "PUT", "/cache?value=a&ttl=121");

    let instance = |id| json!({"service": "web", "id": id, "endpoints": [{"host": "10.0.0.1", "port": 80}], "incarnation": 1});
    let [mut own, mut bound] = ["own", "bound"].map(instance);
    own["ttl_s"] = 60.into();
    bound["session"] = open_session(&server, 60);
    for registration in [own, bound] {
        let response =
            call(&server, "/v1/registry/register", &json!({"registration": registration}).to_string());
        assert!(response["header"].is_object(), "{response}");
    }

    let backup = save(&server);
    server.kill();
    let mut copy = restore(&backup, 1, &[]).members.remove(0);
    restart_with(&mut copy, &["--enable-v2"]);
    restart_with(&mut server, &["--enable-v2", FORCE]);

    for recovered in [&server, &copy] {
        let leases = ok(recovered, "lease ls");
        for (lease, is_kept) in [
            (&short, false),
            (&keyless, false),
            (&short_session, false),
            (&long, true),
            (&long_session, true),
        ] {
            assert_eq!(leases.contains(lease.as_str()), is_kept, "{lease} in {leases}");
        }

        let all = call(recovered, "/v3/kv/range", r#"{"key": "AA==", "range_end": "AA=="}"#);
        let decode = |pair: &Value| {
            String::from_utf8(STANDARD.decode(pair["key"].as_str().unwrap()).unwrap()).unwrap()
        };
        let keys = all["kvs"].as_array().unwrap().iter().map(decode).collect::<Vec<_>>().join("\n");
        let has = |part: &str| keys.lines().any(|key| key.contains(part));
        assert!(
            has("event") && has("lock/long/holder") && has("/alive/own") && has("/alive/bound"),
            "{keys}"
        );
        assert!(!has("leader") && !has("members") && !has("lock/short/holder"), "{keys}");
        assert_eq!(v2(recovered, "GET", "/cache")["value"], "a");
        run_ok(&["lock", "short", "--wait=30s", "--endpoints", &recovered.endpoint(), "--", "true"]);

        let beat = |id| json!({"heartbeats": [{"service": "web", "id": id, "incarnation": 1}]}).to_string();
        let outcome = |id| call(recovered, "/v1/registry/beat", &beat(id))["results"][0]["outcome"].take();
        assert_eq!([outcome("own"), outcome("bound")], ["ALIVE", "NOT_REGISTERED"]);
    }
}

#[test]
fn forced_member_ends_leases_under_an_alarm_and_keeps_only_its_own_alarms() {
    let mut server = Server::start();
    let lease = ok(&server, "lease grant 60s");
    let own = call(&server, "/v3/maintenance/status", "{}")["header"]["member_id"].take();
    let alarm = |server: &Server, action, member: &Value, alarm| {
        let request = json!({"action": action, "memberID": member, "alarm": alarm});
        call(server, "/v3/maintenance/alarm", &request.to_string())["alarms"].take()
    };
    alarm(&server, "ACTIVATE", &7.into(), "NOSPACE");
    alarm(&server, "ACTIVATE", &own, "CORRUPT");

    restart_with(&mut server, &[FORCE]);
    assert_eq!(alarm(&server, "GET", &0.into(), "NONE"), json!([{"memberID": own, "alarm": "CORRUPT"}]));
    alarm(&server, "DEACTIVATE", &own, "CORRUPT");
    assert!(!ok(&server, "lease ls").contains(&lease));
}
