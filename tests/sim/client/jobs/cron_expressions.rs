//! The times of cron expressions, compared with the documented behaviour of cronie and Kubernetes.

use std::time::{Duration, UNIX_EPOCH};

use jiff::Timestamp;
use quorumlock::Schedule;
use rand::{RngExt, SeedableRng, rngs::StdRng, seq::IndexedRandom};

/// A Friday.
const NEW_YEAR: &str = "2027-01-01T00:00:00Z";
/// In Berlin, 02:00 becomes 03:00 at 01:00 UTC.
const BEFORE_SPRING: &str = "2027-03-27T23:45:00Z";
/// In Berlin, 03:00 becomes 02:00 at 01:00 UTC.
const BEFORE_AUTUMN: &str = "2027-10-30T23:45:00Z";

fn cron(expression: &str) -> Schedule {
    Schedule::cron(expression, "UTC").unwrap()
}

fn times(schedule: &Schedule, start: &str, count: usize) -> Vec<Duration> {
    let start = start.parse::<Timestamp>().unwrap().as_second().unsigned_abs();
    let times = schedule.times_after(UNIX_EPOCH.checked_add(Duration::from_secs(start)).unwrap());
    times.take(count).map(|time| time.duration_since(UNIX_EPOCH).unwrap()).collect()
}

/// Compares the first times after `start`, formatted in UTC, with the words of `expected`.
#[track_caller]
fn assert_times(expression: &str, start: &str, format: &str, expected: &str) {
    let times = times(&cron(expression), start, expected.split(' ').count());
    let format = |time: Duration| {
        Timestamp::from_second(time.as_secs().try_into().unwrap())
            .unwrap()
            .strftime(format)
            .to_string()
    };
    assert_eq!(
        times.into_iter().map(format).collect::<Vec<_>>().join(" "),
        expected,
        "{expression}"
    );
}

#[test]
fn ranges_lists_and_steps_match_cronie() {
    for (expression, expected) in [
        ("10 6-8 * * *", "06:10 07:10 08:10 06:10"),
        ("1-2,58-59 5 * * *", "05:01 05:02 05:58 05:59 05:01"),
        ("7 3-12/4 * * *", "03:07 07:07 11:07 03:07"),
        // A step restarts in each hour or day.
        ("*/25 * * * *", "00:25 00:50 01:00 01:25"),
        ("0 */17 * * *", "17:00 00:00 17:00"),
        (" 05\t09  * * * ", "09:05 09:05"),
        ("@hourly", "01:00 02:00"),
    ] {
        assert_times(expression, NEW_YEAR, "%H:%M", expected);
    }
}

#[test]
fn days_names_and_shorthands_match_cronie() {
    for (expression, expected) in [
        ("0 9 * * 0", "01-03 01-10"),
        ("0 9 * * 7", "01-03 01-10"),
        ("0 9 * * 6-7", "01-02 01-03 01-09"),
        ("0 9 * * Tue,thu-FRI", "01-01 01-05 01-07 01-08"),
        ("0 9 2 feb-Apr,DEC *", "02-02 03-02 04-02 12-02"),
        ("0 9 31 * *", "01-31 03-31 05-31"),
        ("0 9 */15 * *", "01-01 01-16 01-31 02-01"),
        ("0 9 1 */5 *", "01-01 06-01 11-01"),
        ("0 9 6,13 * MON", "01-04 01-06 01-11 01-13"),
        ("0 9 1-31 * MON", "01-01 01-02 01-03"),
        ("@daily", "01-02 01-03"),
        ("@weekly", "01-03 01-10"),
        ("@monthly", "02-01 03-01"),
        ("@yearly", "01-01 01-01"),
        ("@annually", "01-01 01-01"),
    ] {
        assert_times(expression, NEW_YEAR, "%m-%d", expected);
        assert_eq!(cron(expression).warning(), None, "{expression}");
    }
}

#[test]
fn step_of_one_leaves_a_day_field_unrestricted() {
    for (expression, expected) in [
        ("0 9 */1 * MON", "01-04 01-11"),
        ("0 0 9 ?/01 * MON", "01-04 01-11"),
        ("0 9 */1,5 * MON", "01-04 01-11"),
        ("0 9 5 * */1", "01-05 02-05"),
    ] {
        assert_times(expression, NEW_YEAR, "%m-%d", expected);
        assert_eq!(cron(expression).warning(), None, "{expression}");
    }
}

#[test]
fn wildcard_step_with_another_day_field_matches_either_and_warns() {
    for (expression, expected, warns) in [
        ("0 9 */2 * MON", "01-01 01-03 01-04 01-05", true),
        ("0 0 9 4 * */3", "01-02 01-03 01-04 01-06", true),
        ("0 9 1-31/2 * MON", "01-01 01-03 01-04 01-05", false),
        ("0 9 */2 * +MON", "01-11 01-25 02-01", false),
        ("0 9 */2 * *", "01-01 01-03 01-05", false),
        ("0 9 * * */3", "01-02 01-03 01-06", false),
    ] {
        assert_times(expression, NEW_YEAR, "%m-%d", expected);
        assert_eq!(cron(expression).warning().is_some(), warns, "{expression}");
    }
}

#[test]
fn calendar_extensions_select_days() {
    for (expression, expected) in [
        ("0 9 L * ?", "01-31 02-28"),
        ("0 9 9W * *", "01-08 02-09"),
        ("0 9 * * MON#2", "01-11 02-08"),
        ("0 9 * * 5L", "01-29 02-26"),
    ] {
        assert_times(expression, NEW_YEAR, "%m-%d", expected);
    }
}

#[test]
fn equal_schedules_behave_equally_at_clock_changes() {
    for (spellings, spring, autumn) in [
        (["0 2,14", "0 2-14/12", "0 0 2/12"], "01:00 12:00", "00:00 13:00"),
        (["0,30 2", "*/30 2", "0-30/30 2"], "01:00 00:00", "00:00 00:30 01:00"),
        (["0 2", "*/60 2", "*/60 0 2-2/5"], "01:00 00:00", "00:00 01:00"),
        (["0 */2", "0 0-23/2", "0 0,2,4-22/2"], "01:00 02:00", "00:00 03:00"),
        (["30 *", "30 0-23", "30 0-11,12-23"], "00:30 01:30 02:30", "00:30 01:30 02:30"),
    ] {
        for spelling in spellings {
            let expression = format!("TZ=Europe/Berlin {spelling} * * *");
            assert_times(&expression, BEFORE_SPRING, "%H:%M", spring);
            assert_times(&expression, BEFORE_AUTUMN, "%H:%M", autumn);
        }
    }
}

#[test]
fn step_after_a_single_value_continues_to_the_end_of_the_field() {
    assert_times("0/15 * * * *", NEW_YEAR, "%M", "15 30 45 00");
    assert_times("5,40/10 * * * * *", NEW_YEAR, "%S", "05 40 50 05");
    assert_times("0 9 1 feb/5 *", NEW_YEAR, "%m", "02 07 12 02");
    assert_times("0 9 * * 1/2", NEW_YEAR, "%a", "Fri Mon Wed Fri");
    assert_times("0 9 * * SUN/3", NEW_YEAR, "%a", "Sat Sun Wed Sat");
}

#[test]
fn prefix_overrides_the_time_zone() {
    assert_times("CRON_TZ=Asia/Tokyo 0 3 * * *", NEW_YEAR, "%H:%M", "18:00");
    assert_times("TZ=Asia/Kolkata @daily", NEW_YEAR, "%H:%M", "18:30");
}

#[test]
fn every_is_aligned_to_the_epoch() {
    for (expression, millis) in [
        ("@every 5m", 300_000),
        ("@every 1.5h", 5_400_000),
        ("@every 100ms", 100),
        ("@every 1d", 86_400_000),
        ("@every 1.5 weeks", 907_200_000),
        ("TZ=Asia/Kolkata @every 7h0m1s", 25_201_000),
    ] {
        let every = Schedule::every(Duration::from_millis(millis));
        assert_eq!(times(&cron(expression), NEW_YEAR, 3), times(&every, NEW_YEAR, 3));
    }
}

#[test]
fn invalid_expression_names_its_part() {
    for (field, expressions) in [
        ("period", &["@every", "@every 0s", "@every -5m", "@every 99ms", "@every 5"][..]),
        ("period", &["@every 1,440m", "@every 02:30:00", "@every 1month", "@every 1h30"]),
        ("period", &["@every 1M", "@every 99999999999999999999h", "@every 5m * * *"]),
        ("time zone", &["TZ= 0 3 * * *", "CRON_TZ=Mars 0 3 * * *", "TZ=Mars @every 5m"]),
        ("expression", &["", "TZ=UTC", "@reboot", "@every5m", "0 0 3 * * * 2027"]),
        // Replicas would disagree on cronie's random values.
        ("minute", &["5~20 * * * *", "60/5 * * * *", "5/0 * * * *", "/5 * * * *", "é/5 * * * *"]),
        ("hour", &["TZ=UTC 0 24 * * *", "0 9-5 * * *"]),
        ("day of month", &["0 0 0 * *", "0 0 32 * *", "0 0 L/2 * *"]),
        ("month", &["0 0 1 0 *", "0 0 1 13 *"]),
        ("day of week", &["0 0 * * 8", "0 0 * * 1#2/2"]),
    ] {
        for expression in expressions {
            let error = Schedule::cron(expression, "UTC").unwrap_err();
            assert_eq!(error.field(), field, "{expression}: {error}");
        }
    }
}

#[test]
fn text_does_not_depend_on_whitespace_or_case() {
    for (expression, text) in [
        (" tz=europe/berlin\t0  9 * jan mon\n", "CRON_TZ=Europe/Berlin 0 9 * JAN MON"),
        ("cron_tz=utc  @Daily ", "CRON_TZ=UTC @daily"),
        (" @EVERY  1H30M ", "@every 1h30m"),
    ] {
        assert_eq!(cron(expression).to_string(), text);
    }
}

#[test]
fn text_parses_back_to_the_same_times() {
    const VALUES: [&[&str]; 6] = [
        &["", "", "0", "*/20", "7/30"],
        &["*", "0", "0/15", "10-50/20", "1,59"],
        &["*", "2", "*/2", "0-23", "2/12"],
        &["*", "?", "*/1", "*/2", "l", "15w", "3/9"],
        &["*", "*", "mar,Oct", "2/4"],
        &["*", "*/1", "sun", "+Mon", "1/2", "fri#2", "5l"],
    ];
    let mut rng = StdRng::seed_from_u64(63);
    let longest = format!("{}00 * * * *", "0,".repeat(507));
    let mut schedules =
        vec![cron(&longest), cron("@WEEKLY"), Schedule::every(Duration::from_hours(100_000_000))];
    for _ in 0..200 {
        let expression = VALUES.map(|values| *values.choose(&mut rng).unwrap()).join(" ");
        let zone = ["utc", "Europe/Berlin", "Etc/GMT+5", "australia/lord_howe"].choose(&mut rng);
        schedules.push(Schedule::cron(&expression, zone.unwrap()).unwrap());
        let bits = rng.random_range(17..48);
        let micros = rng.random_range(100_000..1_u64 << bits);
        schedules.push(Schedule::every(Duration::from_micros(micros)));
    }
    for schedule in schedules {
        let text = schedule.to_string();
        let parsed = Schedule::cron(&text, "Asia/Tokyo").unwrap();
        assert_eq!(parsed.to_string(), text);
        for start in [BEFORE_SPRING, BEFORE_AUTUMN] {
            assert_eq!(times(&parsed, start, 5), times(&schedule, start, 5), "{text}");
        }
    }
}

#[test]
fn reboot_is_refused_with_a_remedy() {
    let error = Schedule::cron("@reboot", "UTC").unwrap_err().to_string();
    assert!(error.contains("run --once-per"), "{error}");
}

#[test]
fn step_up_to_the_size_of_its_field_is_accepted() {
    assert_times("*/60 */24 * * *", NEW_YEAR, "%dT%H:%M", "02T00:00 03T00:00");
    assert_times("*/60 0 0 */31 */12 *", NEW_YEAR, "%F", "2028-01-01");
    assert_times("0 0 * * */7", NEW_YEAR, "%a", "Sun Sun");
}

#[test]
fn mistake_is_refused_with_a_spelling_that_works() {
    // In a valid expression, the advice replaces the wrong part.
    for (expression, wrong, advice) in [
        ("*/90 * * * *", None, "@every 90m"),
        ("*/61 * * * * *", None, "@every 61s"),
        ("0 */48 * * *", None, "@every 48h"),
        ("5,10-40/300 * * * *", None, "@every 300m"),
        ("0 0 */32 * *", None, "@every 32d"),
        ("0 0 * * MON/14", None, "@every 14d"),
        ("0 22-6 * * *", Some("22-6"), "22-23,0-6"),
        ("0 12,23-5/2 * * *", Some("12,23-5/2"), "12,23,1,3,5"),
        ("0 0 * * sat-MON", Some("sat-MON"), "6,0-1"),
        ("0 0 1 NOV-FEB *", Some("NOV-FEB"), "11-12,1-2"),
        ("0 3 * * * 2027", None, "0 3 * * *"),
        ("0 18 ? * MON-FRI *", None, "0 18 ? * MON-FRI"),
        ("30 0 3 * * * 2027-2030", None, "30 0 3 * * *"),
    ] {
        let error = Schedule::cron(expression, "UTC").unwrap_err().to_string();
        assert!(error.contains(&format!("write `{advice}`")), "{error}");
        let corrected = wrong.map_or(advice.to_owned(), |wrong| expression.replace(wrong, advice));
        assert!(Schedule::cron(&corrected, "UTC").is_ok(), "{corrected}");
    }
    let from_aws = Schedule::cron("0 12 ? * 2 *", "UTC").unwrap_err().to_string();
    assert!(from_aws.contains("1 is Monday here"), "{from_aws}");
    assert_eq!(Schedule::cron("0 0 1 */13 *", "UTC").unwrap_err().field(), "month");
    assert_eq!(Schedule::cron("0 0 25 * * *", "UTC").unwrap_err().field(), "hour");
}
