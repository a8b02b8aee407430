//! The async forms of opening, changing, maintaining and closing a store.

use std::path::Path;
use std::sync::{Arc, Mutex, mpsc};
use std::thread;

use futures::FutureExt;
use futures::executor::block_on;
use kseg_io_backends::{Moment, Watched};
use kseg_store::{ErrorKind, Store, TopicConfig};

use crate::topics::{DAY, append, builder, first, memory};

#[test]
fn async_calls_do_no_io_on_the_calling_thread() {
    let caller = thread::current().id();
    let backend = Arc::new(Watched::new(memory(), move |_, call, path| {
        assert_ne!(thread::current().id(), caller, "{call:?} {path:?}");
    }));
    let life = async {
        let store = builder(backend.clone()).open_async("/data").await?;
        let topic = store.topic_with_async("a", TopicConfig::new().partitions(2)).await?;
        assert_eq!((topic.partitions().len(), store.topic_async("b").await?.name()), (2, "b"));
        store.delete_topic_async("b").await?;
        store.run_maintenance_async().await?;
        assert_eq!(store.topic_async("__kseg_positions").await.unwrap_err().kind(), ErrorKind::InvalidInput);
        store.close_async().await?;
        assert_eq!(store.topic_async("a").await.unwrap_err().kind(), ErrorKind::Closed);
        let store = builder(backend).open_async("/data").await?;
        assert!(store.recovery().clean_shutdown && store.topics() == ["a"]);
        store.close_async().await
    };
    // Boxing checks that the futures are `Send`.
    block_on(life.boxed()).unwrap();
    let dir = tempfile::tempdir().unwrap();
    block_on(Store::open_async(dir.path())).unwrap().close().unwrap();
}

#[test]
fn long_async_calls_do_not_delay_short_ones() {
    let (entered, stalled) = mpsc::channel();
    let (armed, gate) = (Arc::new(Mutex::new(None::<&Path>)), Arc::new(Mutex::new(())));
    let (trigger, pass) = (armed.clone(), gate.clone());
    let store = crate::topics::open(Arc::new(Watched::new(memory(), move |moment, _, path| {
        let stalls = moment == Moment::Before
            && trigger.lock().unwrap().take_if(|dir| path.starts_with(dir)).is_some();
        if stalls {
            entered.send(()).unwrap();
            drop(pass.lock());
        }
    })));
    let old = first(&store, "old", TopicConfig::new().retention(DAY));
    append(&old, 2);
    // Otherwise a checkpoint could take the stall that is meant for the maintenance.
    old.flush_to_segments().unwrap();
    let held = gate.lock().unwrap();
    let stall_in = |dir: &'static str| *armed.lock().unwrap() = Some(Path::new(dir));

    stall_in("/data/old-0");
    let mut maintenance = store.run_maintenance_async().boxed();
    assert!((&mut maintenance).now_or_never().is_none());
    stalled.recv().unwrap();
    let partition = block_on(store.topic_async("t")).unwrap().partition(0).unwrap();
    block_on(partition.save_position_async("c", 0)).unwrap();

    stall_in("/data/slow-0");
    assert!(store.topic_async("slow").now_or_never().is_none());
    stalled.recv().unwrap();
    store.topic_async("t").now_or_never().unwrap().unwrap();
    drop(held);
    block_on(maintenance).unwrap();
    block_on(store.delete_topic_async("slow")).unwrap();
    assert_eq!(old.start_offset(), 1);
}

#[test]
fn a_panic_in_an_async_call_reaches_the_caller() {
    let backend = Arc::new(Watched::new(memory(), |_, _, _| panic!("a broken backend")));
    let opening = std::panic::AssertUnwindSafe(builder(backend).open_async("/data"));
    assert_eq!(block_on(opening.catch_unwind()).unwrap_err().downcast_ref(), Some(&"a broken backend"));
}
