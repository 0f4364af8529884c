//! Requested runs of a job whose occurrence has failed or was missed, and requests whose replies are lost.

use quorumlock::sim::LinkFaults;

use super::*;

/// The first run fails.
async fn failing_once(schedule: Schedule) -> Job {
    let behaviour = |run| (SECS(1), if run == 0 { Err("failed") } else { Ok(()) });
    Job { behaviour, ..Job::new(schedule).await }
}

impl Job {
    async fn scheduled_times_by(&self, second: u64) -> Vec<u64> {
        self.starts_by(second).await.iter().map(|(at, _)| *at).collect()
    }

    async fn next_run_at(&self, second: u64) -> u64 {
        self.until(second).await;
        let next = self.status().await.next_run.unwrap();
        next.duration_since(SystemTime::UNIX_EPOCH).unwrap().as_secs() - START
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn manual_run_is_the_retry_only_if_a_restarted_replica_would_retry() {
    let once = Schedule::every(SECS(200)).attempts(1).catch_up(SECS(5));
    for (schedule, is_paused, expected) in [
        (once.clone(), false, 200),
        (once.clone().total_attempts(1), false, 250),
        (once, true, 250),
    ] {
        let job = failing_once(schedule).await;
        let locker = job.replica(0).await.locker;
        job.until(250).await;
        if is_paused {
            locker.pause_job("job").await.unwrap();
        }
        locker.trigger_job("job").await.unwrap();
        job.until(260).await;
        locker.resume_job("job").await.unwrap();
        job.replica(0).await;
        assert_eq!(job.scheduled_times_by(290).await, [200, expected]);
    }
}

#[tokio::test(start_paused = true)]
async fn manual_retry_counts_as_a_start_and_serves_one_request() {
    let job = Job::new(Schedule::every(SECS(200)).attempts(1).total_attempts(2)).await;
    let job = Job { behaviour: |_| (SECS(1), Err("failed")), ..job };
    let locker = job.replica(0).await.locker;
    job.until(250).await;
    locker.trigger_job("job").await.unwrap();
    job.until(280).await;
    job.replica(0).await;
    assert_eq!(job.scheduled_times_by(410).await, [200, 200, 400, 400]);
}

#[tokio::test(start_paused = true)]
async fn manual_run_is_the_occurrence_that_was_interrupted_or_can_catch_up() {
    for (stop, catch_up, expected) in
        [(201, 5, &[200, 200][..]), (190, 100, &[200]), (190, 25, &[200]), (190, 5, &[220])]
    {
        let job = Job::new(Schedule::every(SECS(200)).catch_up(SECS(catch_up))).await;
        let job = Job { behaviour: |_| (SECS(10), Ok(())), ..job };
        let first = job.replica(0).await;
        job.until(stop).await;
        first.client.kill();
        job.until(220).await;
        job.operator().await.trigger_job("job").await.unwrap();
        job.replica(0).await;
        assert_eq!(job.scheduled_times_by(260).await, expected, "{stop}, {catch_up}");
    }
}

#[tokio::test(start_paused = true)]
async fn occurrence_that_becomes_due_serves_a_waiting_request() {
    let job = Job::new(Schedule::every(SECS(50))).await;
    let job = Job { behaviour: |run| (SECS(if run == 0 { 55 } else { 1 }), Ok(())), ..job };
    let locker = job.replica(0).await.locker;
    job.until(90).await;
    locker.trigger_job("job").await.unwrap();
    assert_eq!(job.scheduled_times_by(120).await, [50, 100]);
}

#[tokio::test(start_paused = true)]
async fn status_shows_a_retry_only_while_a_replica_can_make_it() {
    let every = || Schedule::every(SECS(200));
    for (schedule, replicas, expected) in [
        (every(), 1, 206),
        (every().attempts(1), 2, 206),
        (every().attempts(1), 1, 400),
        (every().total_attempts(1), 2, 400),
    ] {
        let job = failing_once(schedule).await;
        for _ in 0..replicas {
            job.replica(0).await;
        }
        assert_eq!([job.next_run_at(203).await, job.next_run_at(210).await], [expected, 400]);
    }
}

#[tokio::test(start_paused = true)]
async fn status_shows_no_retry_after_a_resumption() {
    let job = failing_once(Schedule::every(SECS(200))).await;
    let Replica { locker, task, .. } = job.replica(0).await;
    job.until(202).await;
    task.abort();
    locker.pause_job("job").await.unwrap();
    locker.resume_job("job").await.unwrap();
    assert_eq!(job.next_run_at(0).await, 400);
}

#[tokio::test(start_paused = true)]
async fn trigger_runs_once_although_its_reply_is_lost() {
    // The replica takes the request before the operator's write fails, or after.
    for delay_ms in [0, 700, 1_400] {
        let job = Job::new(Schedule::every(SECS(1_000))).await;
        job.replica(0).await;
        let client = job.cluster.client();
        let operator = Locker::builder().sim_client(&client).connect().await.unwrap();
        (0..3).for_each(|node| client.set_link(node, LinkFaults::latency(5, 5)));
        sleep(SECS(5) + Duration::from_millis(delay_ms)).await;
        let lose_replies = async {
            while job.cluster.pttl(0, "quorumlock:trigger:job") < 0 {
                sleep(Duration::from_millis(1)).await;
            }
            let mut blocked = LinkFaults::default();
            blocked.block_replies = true;
            (0..3).for_each(|node| client.set_link(node, blocked));
            sleep(SECS(3)).await;
            (0..3).for_each(|node| client.set_link(node, LinkFaults::default()));
        };
        let (result, ()) = tokio::join!(operator.trigger_job("job"), lose_replies);
        assert_eq!((result, job.starts_by(30).await.len()), (Ok(true), 1), "{delay_ms} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn request_that_a_retry_has_served_starts_no_later_run() {
    let job = failing_once(Schedule::every(SECS(200)).attempts(1)).await;
    let locker = job.replica(0).await.locker;
    job.until(250).await;
    locker.trigger_job("job").await.unwrap();
    job.until(280).await;
    locker.pause_job("job").await.unwrap();
    assert_eq!(job.scheduled_times_by(410).await, [200, 200]);
}
