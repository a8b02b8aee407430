//! The hand-offs to the ring's thread and to the writeback job. A lost wake-up is reported as a deadlock.

use std::sync::Arc;

#[cfg(uring)]
use kseg_io_backends::internal::BareMailbox;
use kseg_io_backends::internal::CountedFile;
use kseg_io_backends::internal::env::model;

use crate::environment::outcomes;

const LIMIT: u64 = 1 << 20;

#[test]
#[cfg(uring)]
fn an_idle_issuer_serves_each_post_and_exits_at_the_close() {
    let served = outcomes(|| {
        let mailbox = Arc::new(BareMailbox::new(1));
        let issuer = model::spawn({
            let mailbox = Arc::clone(&mailbox);
            move || {
                Vec::from_iter(std::iter::repeat_with(|| mailbox.serve(true)).take_while(|&count| count > 0))
            }
        });

        let tickets = [mailbox.post(), mailbox.post()];
        mailbox.close();
        for ticket in tickets {
            ticket.wait().result.unwrap();
        }
        issuer.join().unwrap()
    });
    assert_eq!(served, [[1, 1]]);
}

#[test]
#[cfg(uring)]
fn a_post_is_taken_or_signals_an_issuer_in_the_kernel() {
    let seen = outcomes(|| {
        let mailbox = Arc::new(BareMailbox::new(1));
        let issuer = model::spawn({
            let mailbox = Arc::clone(&mailbox);
            move || mailbox.serve(false)
        });

        drop(mailbox.post());
        (issuer.join().unwrap(), mailbox.take_signal())
    });
    assert_eq!(seen, [(0, true), (1, false)]);
}

#[test]
fn writers_over_the_limit_resume_once_the_job_has_made_room() {
    model::check(|| {
        let [own, other] = CountedFile::with_limit(LIMIT);
        let writer = model::spawn(move || {
            other.write(LIMIT * 3 / 4);
            other
        });

        own.write(LIMIT * 3 / 4);
        let _other = writer.join().unwrap();

        assert!(own.backlog() <= LIMIT / 2);
    });
}

#[test]
fn a_sync_that_takes_the_jobs_work_wakes_the_writer() {
    model::check(|| {
        let [file] = CountedFile::with_limit(LIMIT).map(Arc::new);
        let sync = model::spawn({
            let file = Arc::clone(&file);
            move || file.begin_sync()
        });

        file.write(LIMIT * 3 / 4);
        sync.join().unwrap();

        assert!(file.backlog() <= LIMIT / 2);
    });
}
