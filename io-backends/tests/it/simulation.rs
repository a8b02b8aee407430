//! Two threads open one file and make random calls on its appenders, in a deterministic simulation.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use kseg_io_backends::internal::env::{Mutex, RwLock, on_threads, simulation, sleep};
use kseg_io_backends::{Appender, Backend, Gather, IoError, SyncHandle, flush_all, open_appender};

use crate::machine::{Machine, below, for_each_seed};

const PATH: &str = "/wal";

struct Model {
    /// The accepted bytes. No append contains a zero.
    bytes: Vec<u8>,
    durable: usize,
    /// Changes before and after each truncation.
    epoch: u64,
    /// The last epoch in which a flush succeeded.
    flushed_epoch: u64,
}

struct Driver {
    machine: Machine,
    model: Mutex<Model>,
    /// Held exclusively by the calls that can shorten the file, so that the model knows their order among the appends.
    order: RwLock<()>,
    /// The newest appender is the last one.
    files: Mutex<Vec<Arc<dyn Appender>>>,
    handles: Mutex<Vec<(SyncHandle, u64)>>,
}

fn stored(machine: &Machine) -> Vec<u8> {
    machine.backend.names().read(Path::new(PATH), 1 << 30).unwrap().unwrap_or_default()
}

impl Driver {
    fn step(&self) {
        let files = self.files.lock();
        let file = if below(6) == 0 { files.first() } else { files.last() }.cloned();
        drop(files);

        let Some(file) = file else { return self.open() };
        match below(30) {
            0 | 1 => self.open(),
            2 => self.files.lock().clear(),
            3 | 4 => self.machine.disturb(),
            5 => sleep(Duration::from_millis(50)),
            6 | 7 => self.resolve_handle(),
            _ => {
                let result = self.call(&file);
                assert!(result.is_ok() || self.machine.has_faults || file.marks().fenced(), "{result:?}");
            }
        }
    }

    fn open(&self) {
        let open = || open_appender(&*self.machine.backend, Path::new(PATH));
        if !self.machine.has_faults {
            let file = open().unwrap();
            return self.files.lock().push(file);
        }

        // A fault can change the bytes that were not durable. Those that the new appender reads count from now on.
        let _order = self.order.write();
        let Ok(file) = open() else { return };
        let mut seen = vec![0; file.marks().accepted() as usize];
        if file.read_at(&mut seen, 0).is_ok() {
            let mut model = self.model.lock();
            assert!(seen.starts_with(&model.bytes[..model.durable]), "an open lost durable bytes");
            model.bytes = seen;
            self.files.lock().push(file);
        }
    }

    fn call(&self, file: &Arc<dyn Appender>) -> Result<(), IoError> {
        match below(16) {
            0 => self.truncate(file)?,
            1 => drop(file.seal()?),
            2 => file.write_out()?,
            3 => file.allow_padding(),
            4 | 5 => self.read(file)?,
            6 | 7 => self.flush(file)?,
            8 => assert!(file.clone().durability(1 << 40).wait().is_err()),
            // Repeated small syncs make some backends write zeros ahead.
            9 => {
                for _ in 0..10 {
                    self.append(file, 20)?;
                    self.flush(file)?;
                }
            }
            10 if below(3) == 0 => self.append(file, 70_000)?,
            _ => self.append(file, 1 + below(1500) as usize)?,
        }
        Ok(())
    }

    fn append(&self, file: &Arc<dyn Appender>, len: usize) -> Result<(), IoError> {
        let _order = self.order.read();
        let data = vec![1 + below(255) as u8; len];
        let range = if below(4) == 0 {
            let (range, handle) = file.append_durable(data[..].into())?;
            let epoch = self.model.lock().epoch;
            self.handles.lock().push((handle, epoch));
            range
        } else {
            file.append(Gather::from_vec(data.clone()))?
        };

        let bytes = &mut self.model.lock().bytes;
        bytes.resize(bytes.len().max(range.end as usize), 0);
        let place = &mut bytes[range.start as usize..range.end as usize];
        assert!(*place == vec![0; len], "an append overwrote {range:?}");
        place.copy_from_slice(&data);
        Ok(())
    }

    fn flush(&self, file: &Arc<dyn Appender>) -> Result<(), IoError> {
        let epoch = self.model.lock().epoch;
        let accepted = file.marks().accepted();
        let durable =
            if below(4) == 0 { flush_all(&[file.clone(), file.clone()]).remove(0)? } else { file.flush()? };

        let mut model = self.model.lock();
        if model.epoch == epoch && epoch.is_multiple_of(2) {
            assert!(durable >= accepted);
            model.durable = model.durable.max(durable as usize);
            model.flushed_epoch = epoch;
        }
        Ok(())
    }

    fn resolve_handle(&self) {
        let Some((handle, epoch)) = self.handles.lock().pop() else { return };
        let result = match below(3) {
            0 => handle.check(),
            1 => Some(handle.wait()),
            _ => Some(simulation::block_on(handle)),
        };

        let mut model = self.model.lock();
        if let Some(Ok(durable)) = result
            && model.epoch == epoch
        {
            model.durable = model.durable.max(durable as usize);
        }
    }

    fn truncate(&self, file: &Arc<dyn Appender>) -> Result<(), IoError> {
        let _order = self.order.write();
        let accepted = file.marks().accepted();
        assert!(file.truncate(accepted + 1).is_err());

        let len = below(accepted + 1) as usize;
        let may_half_succeed = self.machine.has_faults && !file.marks().fenced();
        self.model.lock().epoch += 1;
        let result = file.truncate(len as u64);

        let mut model = self.model.lock();
        model.epoch += 1;
        if result.is_ok() || may_half_succeed {
            model.durable = model.durable.min(len);
        }
        result.map(|()| model.bytes.truncate(len))
    }

    fn read(&self, file: &Arc<dyn Appender>) -> Result<(), IoError> {
        let _order = self.order.read();
        let stable = file.marks().stable();
        let at = below(stable + 1);
        let expected = Vec::from_iter(self.model.lock().bytes.iter().skip(at as usize).take(600).copied());

        let mut seen = vec![0; expected.len()];
        if below(2) == 0 && at + 600 <= stable {
            seen = file.start_stable_read(at, 600).wait().into_bytes()?.to_vec();
        } else {
            file.read_at(&mut seen, at)?;
        }

        // The model has zeros for the other thread's unfinished append.
        let is_right = expected.iter().zip(&seen).all(|(expected, seen)| *expected == 0 || expected == seen);
        assert!(is_right || file.marks().fenced(), "wrong bytes at {at}");
        Ok(())
    }
}

/// Runs the threads until a power loss, and checks the file after it.
fn one_boot(machine: Machine) -> Machine {
    let bytes = stored(&machine);
    let had_zeros = bytes.contains(&0);
    let driver = Driver {
        machine,
        model: Mutex::new(Model { durable: bytes.len(), bytes, epoch: 0, flushed_epoch: 0 }),
        order: RwLock::new(()),
        files: Mutex::default(),
        handles: Mutex::default(),
    };
    on_threads(2, &|| (0..40).for_each(|_| driver.step()));

    let rebooted = driver.machine.rebooted();
    let found = stored(&rebooted);
    let model = driver.model.lock();
    assert!(found.starts_with(&model.bytes[..model.durable]), "a power loss took durable bytes");

    if !driver.machine.has_faults {
        let revived = (model.durable..found.len())
            .find(|&at| found[at] != 0 && model.bytes.get(at) != Some(&found[at]));
        assert!(
            revived.is_none() || model.flushed_epoch != model.epoch,
            "truncated bytes are back at {revived:?}"
        );

        driver.files.lock().clear();
        assert!(stored(&driver.machine) == model.bytes, "the drop left other bytes than the accepted ones");
        assert!(had_zeros || !model.bytes.contains(&0), "the appends have a gap");
    }
    rebooted
}

#[test]
fn no_order_of_calls_loses_or_revives_bytes() {
    for_each_seed(|mut machine| {
        for _ in 0..3 {
            machine = one_boot(machine);
        }
    });
}
