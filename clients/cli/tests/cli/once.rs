//! Tests `tenure lock --once-per` and the display of a job's latest run.

use std::assert_matches;
use std::fs;

use rustix::process::Signal;
use serde_json::{Value, json};
use tenure_harness::write_script;
use tenure_proto::job::Record;
use tenure_recipes::job::{late_unix_ms, missed, overdue_unix_ms};

use crate::fixture::running::{Running, until};
use crate::fixture::single::{Single, printed};

/// Returns the job's latest run as `tenure show` reports it, or null.
fn last_run(member: &Single, name: &str) -> Value {
    let output = member.run(&format!("show '{name}' -o json"));
    serde_json::from_slice::<Value>(&output.stdout).unwrap_or_default()["lock"]["lastRun"].clone()
}

/// Starts a job that runs until it is stopped, and waits until its command runs.
fn start_long_job(member: &Single, flags: &str) -> Running {
    let dir = tempfile::tempdir().unwrap();
    let marker = dir.path().join("running");
    let line = format!(
        "lock job --endpoints {} {flags} -- sh -c 'touch {}; exec sleep 600'",
        member.address(),
        marker.display()
    );
    let words = shell_words::split(&line).unwrap();

    let running = Running::start(&words.iter().map(String::as_str).collect::<Vec<_>>());
    until("the command runs", || marker.exists());
    running
}

#[test]
fn simultaneous_hosts_run_the_job_once_and_all_succeed_silently() {
    let member = Single::start(&[]);

    for (name, flags) in [("a", ""), ("b/ä %2F", "--try"), ("c", "--wait 1m --retry")] {
        let line =
            format!("lock '{name}' --once-per 1d --slot 2024-03-01 -q {flags} -- sh -c 'echo $TENURE_SLOT'");
        let outputs = std::thread::scope(|scope| {
            [0, 1, 2].map(|_| scope.spawn(|| member.run(&line))).map(|host| host.join().unwrap())
        });

        assert_eq!(outputs.iter().map(printed).collect::<String>(), "1709251200\n", "{flags}");
        assert!(outputs.iter().all(|output| output.status.success()), "{flags}");
        assert_eq!(last_run(&member, name)["state"], "succeeded");
    }
}

#[test]
fn periods_and_slots_are_parsed_and_aligned_to_utc() {
    let member = Single::start(&[]);

    for (period, seconds) in
        [("24h", 86_400), ("1d", 86_400), ("1w", 604_800), ("1d12h", 129_600), ("90", 90)]
    {
        member.ok(&format!("lock {period} --once-per {period} -- true"));
        let run = last_run(&member, period);
        let age = run["startedUnixMs"].as_i64().unwrap() / 1_000 - run["slot"].as_i64().unwrap();
        assert_eq!((&run["periodSeconds"], run["slot"].as_i64().unwrap() % seconds), (&json!(seconds), 0));
        assert!((-3..2 * seconds).contains(&age), "{run}");
    }

    assert_eq!(member.ok("lock job --slot 2024-03-01T01:00:00+01:00 -- echo ran"), "ran\n");
    for slot in ["2024-03-01", "1709251200", "'2024-02-29 19:00:00-05:00'", "2024-02-01"] {
        let output = member.run(&format!("lock job --slot {slot} -- echo ran"));
        assert!(output.status.success() && output.stdout.is_empty(), "{}", printed(&output));
        assert!(printed(&output).contains("2024-03-01T00:00:00Z"), "{}", printed(&output));
    }
}

/// Replaces the job's record by that of a daily run that was triggered `age_s` ago, and returns it.
fn stage_run(member: &Single, state: &str, age_s: i64) -> Record {
    let trigger_s = time::OffsetDateTime::now_utc().unix_timestamp() - age_s;
    let record = json!({
        "slot": trigger_s / 86_400 * 86_400, "period_s": 86_400, "trigger_unix_ms": trigger_s * 1_000,
        "started_unix_ms": trigger_s * 1_000, "state": state, "token": 1,
    });
    member.ok(&format!("put once/job '{record}'"));
    stored_run(member)
}

fn stored_run(member: &Single) -> Record {
    Record::decode("job", member.ok("get once/job -o raw").as_bytes()).unwrap()
}

#[test]
fn rerun_repeats_the_failed_slot_and_leaves_the_next_one_free() {
    let member = Single::start(&[]);
    for (state, flags) in [("failed", ""), ("started", "--once-per 1d -q")] {
        let failed = stage_run(&member, state, 86_400);
        let slot = member.ok(&format!("lock job --rerun {flags} -- sh -c 'echo $TENURE_SLOT'"));
        assert_eq!(slot.trim(), failed.slot.to_string());

        let rerun = stored_run(&member);
        assert_eq!((rerun.attempt, rerun.trigger_unix_ms), (2, failed.trigger_unix_ms));
        assert_eq!(overdue_unix_ms(&rerun), overdue_unix_ms(&failed));
        assert_eq!(member.ok("lock job --once-per 1d -- echo ran"), "ran\n");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn skipped_trigger_replaces_the_time_of_an_earlier_run_by_hand() {
    let member = Single::start(&[]);
    let client = tenure_client::Client::connect(&member.address()).unwrap();
    let hour_ms = |hour: i64| (1_719_792_000 + hour * 3_600) * 1_000;

    for (hour, usual_hour) in [(14, 14), (23, 23), (15, 23)] {
        let job = client.lock("job").once_per(std::time::Duration::from_hours(24));
        let outcome = job.triggered_at(hour_ms(hour)).run(async |_, _| Ok::<_, String>(())).await.unwrap();
        assert_eq!(matches!(outcome, tenure_client::OnceOutcome::Ran(_)), hour == 14);

        let run = stored_run(&member);
        assert_eq!((run.attempt, late_unix_ms(&run)), (1, Some(hour_ms(24 + usual_hour) + 1_800_000)));
    }
    assert_eq!(missed(&stored_run(&member), hour_ms(24 + 15)), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn trigger_that_is_skipped_during_a_run_by_hand_keeps_its_time_beside_the_result() {
    let member = Single::start(&[]);
    let client = tenure_client::Client::connect(&member.address()).unwrap();
    let hour_ms = |hour: i64| (1_719_792_000 + hour * 3_600) * 1_000;
    let job =
        |hour| client.lock("job").once_per(std::time::Duration::from_hours(24)).triggered_at(hour_ms(hour));

    let work = async |_, _| job(23).run(async |_, _| Err::<(), _>("the slot ran twice")).await.map(drop);
    let outcome = job(14).run(work).await.unwrap();

    assert_matches!(outcome, tenure_client::OnceOutcome::Ran(_));
    assert_eq!(last_run(&member, "job")["state"], "succeeded");
    assert_eq!(stored_run(&member).usual_unix_ms(), hour_ms(23));
}

#[test]
fn rerun_makes_up_the_latest_missed_slot() {
    let member = Single::start(&[]);
    for (state, age_h, missed_days) in [("succeeded", 34, 1), ("succeeded", 82, 3), ("failed", 34, 1)] {
        let last = stage_run(&member, state, age_h * 3_600);
        let slot = member.ok("lock job --rerun -- sh -c 'echo $TENURE_SLOT'");
        assert_eq!(slot.trim(), (last.slot + missed_days * 86_400).to_string());

        let trigger_unix_ms = last.trigger_unix_ms.map(|unix_ms| unix_ms + missed_days * 86_400_000);
        assert_eq!(stored_run(&member).trigger_unix_ms, trigger_unix_ms);
        assert!(member.err("lock job --rerun -- true").1.contains("no later one is due"));
    }

    let failed = stage_run(&member, "failed", 34 * 3_600);
    member.ok(&format!("lock job --rerun --slot {} -- true", failed.slot));
    assert_eq!(stored_run(&member).slot, failed.slot);
}

#[test]
fn rerun_keeps_the_settings_and_needs_a_failed_run() {
    let member = Single::start(&[]);
    let refuses = |flags: &str, expected: i32, cause: &str| {
        let (code, error) = member.err(&format!("lock job --rerun {flags} -- true"));
        assert!(code == expected && error.contains(cause), "{code}: {error}");
    };
    refuses("", 77, "never run");

    member.run("lock job --slot 2024-03-01 --time-zone Asia/Tokyo --overdue-after never -- false");
    refuses("--slot 2024-04-01", 77, "differs from the failed slot");
    member.ok("lock job --rerun -- true");
    let run = stored_run(&member);
    assert_eq!((run.time_zone.as_deref(), run.overdue_after_s), (Some("Asia/Tokyo"), Some(0)));
    refuses("", 77, "has succeeded");

    let _running = start_long_job(&member, "--slot 2024-04-01");
    refuses("", 75, "still running");
}

#[test]
fn unscheduled_run_after_a_failure_warns_that_it_takes_a_new_slot() {
    let member = Single::start(&[]);
    for (state, age_h, warns) in [("failed", 34, true), ("failed", 24, false), ("succeeded", 48, false)] {
        stage_run(&member, state, age_h * 3_600);
        let output = printed(&member.run("lock job --once-per 1d -q -- echo ran"));
        assert!(
            output.starts_with("ran") && output.contains("--rerun") == warns,
            "{state} {age_h}: {output}"
        );
    }
}

#[test]
fn skipping_a_failed_run_names_the_flag_that_repeats_it() {
    let member = Single::start(&[]);
    for (job, command, has_hint) in [("good", "true", false), ("bad", "false", true)] {
        let line = format!("lock {job} --slot 100 -- {command}");
        member.run(&line);
        let text = printed(&member.run(&line));
        assert!(text.contains("skipping slot") && text.contains("--rerun") == has_hint, "{text}");
    }
}

#[test]
fn run_at_a_terminal_takes_no_new_slot_after_a_failure() {
    let member = Single::start(&[]);
    let at_terminal = |flags: &str| {
        let tenure = env!("CARGO_BIN_EXE_tenure");
        let line =
            format!("{tenure} lock job --endpoints {} --once-per 1d {flags} -- true", member.address());
        std::process::Command::new("script").args(["-qec", &line, "/dev/null"]).output().unwrap()
    };

    for state in ["failed", "started"] {
        let staged = stage_run(&member, state, 34 * 3_600);
        let refused = at_terminal("");
        let text = printed(&refused);
        assert_eq!((refused.status.code(), stored_run(&member).slot), (Some(77), staged.slot), "{text}");

        let slot = text.split_once("--slot ").expect(&text).1.split(' ').next().unwrap();
        assert!(at_terminal(&format!("--slot {slot}")).status.success());
        assert!(stored_run(&member).slot > staged.slot);
    }

    stage_run(&member, "failed", 34 * 3_600);
    assert!(at_terminal("--rerun").status.success());
    stage_run(&member, "succeeded", 48 * 3_600);
    assert!(at_terminal("").status.success());
}

#[test]
fn why_names_the_key_that_blocks_a_shedlock_task() {
    let member = Single::start(&[]);
    for (until, is_blocked) in [("2999-01-01T00:00:00.123000457Z", true), ("1970-01-01T00:00:00Z", false)] {
        member.ok(&format!("put shedlock/report {until}"));
        let text = member.ok("why shedlock/report");
        assert_eq!(text.contains("blocked until 2999-01-01T00:00:00Z"), is_blocked, "{text}");
    }
}

#[test]
fn time_zone_aligns_periods_and_dates() {
    let member = Single::start(&[]);
    let slot = |flags: &str| -> i64 {
        member.ok(&format!("lock job {flags} -- sh -c 'echo $TENURE_SLOT'")).trim().parse().unwrap()
    };

    assert_eq!(slot("--slot 2024-07-01 --time-zone europe/london"), 1_719_788_400);
    assert_eq!(slot("--slot 2024-07-01T00:00:00Z --time-zone Europe/London"), 1_719_792_000);
    assert_eq!(slot("--once-per 1d --time-zone Asia/Tokyo") % 86_400, 15 * 3_600);
    assert_eq!(last_run(&member, "job")["timeZone"], "Asia/Tokyo");
}

#[test]
fn quiet_hides_neither_a_mistaken_slot_nor_a_skip_after_a_changed_period() {
    let member = Single::start(&[]);
    member.ok("lock job --once-per 1s -- true");

    let (code, error) = member.err("lock job --slot 20240301 -q -- true");
    assert!(code == 77 && error.contains("Unix seconds"), "{error}");
    let output = member.run("lock job --once-per 366d -q -- false");
    assert!(output.status.success() && printed(&output).contains("another period"), "{}", printed(&output));
}

#[test]
fn overdue_job_is_marked_unless_its_schedule_allows_the_gap() {
    let member = Single::start(&[]);
    for (flags, is_overdue) in [
        ("--slot 2024-03-01 --once-per 1d", true),
        ("--slot 2024-03-02 --once-per 1d --overdue-after 3d2h", false),
        ("--slot 2024-03-03 --once-per 1d --overdue-after never", false),
        ("--slot 2024-03-04 --overdue-after never", false),
        ("--once-per 1d", false),
    ] {
        member.ok(&format!("lock job {flags} -- true"));
        assert_eq!(last_run(&member, "job")["overdue"], is_overdue, "{flags}");
        for view in ["ls jobs", "show job", "why job"] {
            assert_eq!(member.ok(view).contains("overdue"), is_overdue, "{view} after {flags}");
        }
    }
}

#[test]
fn invalid_arguments_and_unrunnable_commands_do_not_consume_the_slot() {
    let member = Single::start(&[]);
    let dir = tempfile::tempdir().unwrap();
    write_script(&dir.path().join("windows.sh"), "#!/bin/sh\r\ntrue\r\n");
    fs::write(dir.path().join("plain"), "true").unwrap();
    let dir = dir.path().display();

    for (arguments, code, text) in [
        ("--once-per 1h --shared -- true", 2, "--shared"),
        ("--slot 1 --shared -- true", 2, "--shared"),
        ("--once-per 1h", 2, "CMD"),
        ("--retry -- true", 2, "--once-per"),
        ("--time-zone UTC -- true", 2, "--once-per"),
        ("--once-per 1d --time-zone London -- true", 2, "IANA"),
        ("--once-per 1d --time-zone '' -- true", 2, "IANA"),
        ("--once-per 1d --overdue-after soon -- true", 2, "never"),
        ("--once-per 0 -- true", 2, "between 1s and 366d"),
        ("--once-per 1500ms -- true", 2, "whole number"),
        ("--once-per 4294967295w -- true", 2, "between 1s and 366d"),
        ("--once-per 1d5 -- true", 2, "unit"),
        ("--once-per 1mo -- true", 2, "--cron"),
        ("--slot 2024-03-01T02:00:00 -- true", 2, "+01:00"),
        ("--slot 2024-02-30 -- true", 2, "expected a time"),
        ("--slot 1709251200000 -- true", 2, "expected a time"),
        ("--slot 2200-01-01 -- true", 77, "ahead of the server's clock"),
        ("--once-per 1h -- no-such-program-anywhere", 127, "cannot run"),
        (&format!("--once-per 1h -- {dir}/windows.sh"), 127, "interpreter /bin/sh\\r"),
        (&format!("-- {dir}/windows.sh"), 127, "Windows line endings"),
        ("--once-per 1h -- 'echo ran'", 127, "no shell is used"),
        ("-- 'echo ran'", 127, "no shell is used"),
        (&format!("--once-per 1h -- {dir}/plain"), 126, "cannot run"),
        (&format!("--once-per 1h -- {dir}"), 126, "cannot run"),
    ] {
        let (actual, error) = member.err(&format!("lock job {arguments}"));
        assert!(actual == code && error.contains(text), "{arguments}: {actual}: {error}");
    }
    assert_eq!(member.err("sem job --capacity 2 --once-per 1h -- true").0, 2);
    assert!(member.err("get once/job").1.contains("not found"));
}

#[test]
#[ignore = "takes too long for the default run"]
fn failed_signalled_and_interrupted_runs_are_shown_and_retried() {
    let member = Single::start(&[]);
    assert_eq!(member.err("lock job --slot 100 -- sh -c 'exit 3'").0, 3);
    assert_eq!(member.ok("lock job --slot 100 -- echo ran"), "");
    let shown = member.ok("show job");
    assert!(shown.starts_with("lock job\nfree\n\nlast run  failed with exit code 3\n"), "{shown}");

    // While the job runs, its own slot is skipped, and the next one is busy.
    let signalled = start_long_job(&member, "--slot 100 --retry");
    assert_eq!(last_run(&member, "job")["state"], "running");
    assert_eq!(member.ok("lock job --slot 100 --retry --try -- echo ran"), "");
    assert_eq!(member.err("lock job --slot 200 --try -- true").0, 75);
    signalled.signal(Signal::TERM);
    assert_eq!(signalled.wait_exit_code(), 143);
    assert_eq!(last_run(&member, "job")["exitCode"], 143);

    let broken = start_long_job(&member, "--slot 100 --retry");
    member.ok(&format!("break job --token {}", last_run(&member, "job")["token"]));
    assert_eq!(broken.wait_exit_code(), 76);
    assert_eq!(last_run(&member, "job")["state"], "interrupted");

    assert_eq!(member.ok("lock job --slot 100 --retry -- echo ran"), "ran\n");
    assert_eq!(last_run(&member, "job")["attempt"], 4);
}

#[test]
fn job_that_exits_with_zero_after_a_request_to_stop_has_failed() {
    let member = Single::start(&[]);
    let dir = tempfile::tempdir().unwrap();
    let marker = dir.path().join("running");
    let script = format!("trap 'exit 0' TERM; touch {}; sleep 600 & wait", marker.display());
    let job = Running::start(&[
        "lock",
        "job",
        "--once-per=1d",
        "--endpoints",
        &member.address(),
        "--",
        "sh",
        "-c",
        &script,
    ]);
    until("the command runs", || marker.exists());

    job.signal(Signal::TERM);
    assert_eq!(job.wait_exit_code(), 1);
    assert_eq!(last_run(&member, "job")["state"], "failed");
    assert_eq!(member.ok("lock job --rerun -- echo ran"), "ran\n");
}

#[test]
fn records_of_other_clients_are_escaped_and_invalid_ones_hide_no_lock() {
    let member = Single::start(&[]);
    assert!(!member.ok("ls -o json").contains("jobs"));
    let record = json!({
        "slot": 253_402_300_799_i64, "state": "failed", "host": "a\u{1b}[2J", "error": "b\nc",
        "started_unix_ms": i64::MIN, "finished_unix_ms": i64::MAX,
    });
    member.ok(&format!("put once/odd '{record}'"));
    member.ok("put once/job other-data");

    for line in ["show odd", "ls", "ls jobs --prefix o", "why odd", "lock odd --slot 9999-01-01 -- false"] {
        let output = member.run(line);
        let text = printed(&output);
        assert!(output.status.success() && text.contains("a\\x1b[2J") && text.contains("b\\nc"), "{text}");
    }

    let (code, error) = member.err("lock job --once-per 1h -- true");
    assert!(code == 77 && error.contains("once/job") && error.contains("resets the job"), "{error}");
    let _holder = start_long_job(&member, "");
    assert!(member.ok("show job").contains("HOLDER"));
}

#[test]
fn job_needs_permission_for_its_record() {
    const ROOT: &str = "--user root:password-of-root";
    const APP: &str = "--user app:password-of-app";
    let member = Single::start(&[]);
    for line in
        ["user add root:password-of-root --role root", "user add app:password-of-app", "grant app lock job"]
    {
        member.ok(line);
    }
    member.ok("lock job --slot 100 -- true");
    let _holder = start_long_job(&member, APP);
    member.ok("auth enable");

    let shown = member.ok(&format!("{APP} show job"));
    assert!(shown.contains("HOLDER") && !shown.contains("last run"), "{shown}");

    // The first attempt may not read the record, and the second may not write it.
    let line = format!("{APP} lock jobs/a --once-per 1h -- echo ran");
    for grant in ["lock jobs/", "keys once/jobs/ --read"] {
        member.ok(&format!("{ROOT} grant app {grant}"));
        let (code, error) = member.err(&line);
        assert!(code == 77 && error.contains("permission for the key once/jobs/a"), "{error}");
        member.ok(&format!("{APP} ls --prefix jobs/"));
    }

    member.ok(&format!("{ROOT} grant app job jobs/"));
    assert_eq!(member.ok(&line), "ran\n");
    assert!(member.ok(&format!("{APP} ls --prefix jobs/")).contains("succeeded"));
}
