//! Tests the limit on password guesses: its rules on a paused clock, and that a real server tells
//! clients apart by their addresses.

use std::net::Ipv6Addr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use tenured::credentials::PasswordError;
use tenured::credentials::throttle::{Attempt, Throttle};
use tokio::time::{Instant, sleep, timeout};

const USER: u16 = 0;
const RIGHT: u16 = 0;
const COMPARISON: Duration = Duration::from_millis(100);
const AT_ONCE: Duration = Duration::from_millis(250);

struct Member {
    throttle: Throttle,
    comparisons: AtomicUsize,
    thread: tokio::sync::Mutex<()>,
}

impl Member {
    fn new() -> Arc<Member> {
        Arc::new(Member { throttle: Throttle::default(), comparisons: 0.into(), thread: ().into() })
    }

    async fn login(self: Arc<Self>, host: u16, user: u16, password: u16) -> Result<bool, PasswordError> {
        let digest = |number: u16| format!("{user:16}{number:16}").into_bytes().try_into().unwrap();
        let address = Some(Ipv6Addr::from_bits(host.into()).into());
        let attempt = Attempt { address, user: digest(0), password: digest(password) };

        let member = &*self;
        let checked = member.throttle.check(attempt, |verdict| async move {
            member.comparisons.fetch_add(1, Relaxed);
            let _thread = member.thread.lock().await;
            sleep(COMPARISON).await;
            Ok(*verdict.get_or_init(|| password == RIGHT))
        });
        checked.await
    }

    /// Starts 200 logins with the given host, user and password, and lets ten seconds pass.
    async fn flood(self: &Arc<Self>, login: fn(u16) -> (u16, u16, u16)) {
        for (host, user, password) in (1..=200).map(login) {
            tokio::spawn(self.clone().login(host, user, password));
        }
        sleep(Duration::from_secs(10)).await;
    }

    async fn admits(self: &Arc<Self>, host: u16, user: u16, limit: Duration) -> bool {
        timeout(limit, self.clone().login(host, user, RIGHT))
            .await
            .map(|result| assert_eq!(result, Ok(true)))
            .is_ok()
    }
}

#[tokio::test(start_paused = true)]
async fn outdated_password_delays_only_its_own_refusals() {
    let member = Member::new();
    member.flood(|number| (number % 20, USER, 1)).await;

    let started = Instant::now();
    assert_eq!(member.clone().login(1, USER, 1).await, Ok(false));
    assert!(started.elapsed() >= Duration::from_millis(100));
    for host in 1..40 {
        assert!(member.admits(host, USER, AT_ONCE).await, "{host}");
    }
}

#[tokio::test(start_paused = true)]
async fn refusals_arrive_before_a_client_gives_up() {
    // The default of etcdctl, which is shorter than an attempt of Tenure's clients.
    let login_timeout = Duration::from_secs(2);

    for size in [1, 3, 5, 7] {
        let members: Vec<_> = (0..size).map(|_| Member::new()).collect();
        for password in [1; 20].into_iter().chain(2..20) {
            let started = Instant::now();
            for member in &members {
                assert_eq!(member.clone().login(1, USER, password).await, Ok(false));
            }
            assert!(started.elapsed() < login_timeout, "{size} endpoints, password {password}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn consecutive_guesses_take_a_second_each() {
    let member = Member::new();
    let started = Instant::now();
    for password in 1..=100 {
        assert_eq!(member.clone().login(1, USER, password).await, Ok(false));
    }
    assert!(started.elapsed() >= Duration::from_secs(85), "{:?}", started.elapsed());
}

#[tokio::test(start_paused = true)]
async fn parallel_guesses_hold_up_neither_other_addresses_nor_other_users() {
    let member = Member::new();
    member.flood(|number| (1, USER, number)).await;

    assert!((10..=20).contains(&member.comparisons.load(Relaxed)));
    assert!(member.admits(2, USER, AT_ONCE).await);
    assert!(member.admits(1, USER + 1, AT_ONCE).await);
    assert!(!member.admits(1, USER, AT_ONCE).await, "another's login must not reveal the password");

    // A typing error leads into the guesser's queue, where that has only one place.
    assert_eq!(member.clone().login(3, USER, 999).await, Ok(false));
    assert!(member.admits(3, USER, Duration::from_secs(2)).await);
}

#[tokio::test(start_paused = true)]
async fn many_addresses_share_one_limit_and_spare_known_clients() {
    let member = Member::new();
    assert!(member.admits(1, USER, AT_ONCE).await);
    member.flood(|number| (number, USER, number)).await;

    assert!((10..=20).contains(&member.comparisons.load(Relaxed)));
    assert!(member.admits(1, USER, AT_ONCE).await);
}

#[tokio::test(start_paused = true)]
async fn cancelled_guesses_count() {
    let member = Member::new();
    for number in 1..=1_000 {
        let _ = timeout(Duration::from_millis(10), member.clone().login(1, USER, number)).await;
    }

    assert!((10..=20).contains(&member.comparisons.load(Relaxed)));
    assert!(member.admits(1, USER, Duration::from_secs(2)).await);
}

#[tokio::test(start_paused = true)]
async fn guesses_for_many_users_do_not_occupy_the_threads() {
    let member = Member::new();
    member.flood(|number| (1, number, 1)).await;
    assert!(member.admits(2, USER, AT_ONCE).await);
}

/// Only Linux has further loopback addresses by default.
#[cfg(target_os = "linux")]
#[tokio::test]
async fn right_password_overtakes_the_guesses_of_another_address() {
    use tenure_harness::http::Request;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::callers::{basic_auth, enable_auth, start_server};

    let server = start_server(&["--enable-v2"]);
    enable_auth(&server).await;
    let port = server.launch.client_port;
    let send = |host: u8, request: String| async move {
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, host], 0).into()).unwrap();
        let mut connection = socket.connect(([127, 0, 0, 1], port).into()).await.unwrap();
        connection.write_all(request.as_bytes()).await.unwrap();

        let mut response = String::new();
        connection.read_to_string(&mut response).await.unwrap();
        response
    };

    for (name, method, path) in [
        ("root", "POST", "/v3/auth/authenticate"),
        ("app", "POST", "/v3/maintenance/status"),
        ("nobody", "GET", "/v2/members"),
    ] {
        let request = |password: &str| {
            let (headers, body) = match name {
                "root" => (String::new(), format!(r#"{{"name":"root","password":"{password}"}}"#)),
                _ => (basic_auth(name, password), String::new()),
            };
            Request { method, path, host: "127.0.0.1", headers: &headers, body: &body }.to_string()
        };

        let mut guesses: tokio::task::JoinSet<_> =
            (0..40).map(|guess| send(2, request(&guess.to_string()))).collect();
        for _ in 0..7 {
            let response = guesses.join_next().await.unwrap().unwrap();
            assert!(response.contains("authentication failed, invalid user ID or password"), "{response}");
        }

        let response = send(1, request(name)).await;
        assert!(response.starts_with("HTTP/1.1 200 "), "{response}");
        while guesses.try_join_next().is_some() {}
        assert!(guesses.len() > 10, "{path}: only {} guesses still wait", guesses.len());
    }
}
