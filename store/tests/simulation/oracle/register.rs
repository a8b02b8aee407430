//! Values that concurrent and failed calls change.

/// A moment in the order of events. A call is identified by the tick at which it began.
pub(crate) type Tick = u64;

/// A value that each call replaces. It knows the values that a read may return.
#[derive(Clone, Debug)]
pub(crate) struct Register<T>(Vec<Version<T>>);

#[derive(Clone, Debug)]
struct Version<T> {
    value: T,
    call: Tick,
    /// When the call returned or was cancelled. It cannot replace the value of a call that begins later.
    ended: Tick,
    replaced: Tick,
}

impl<T: Default> Default for Register<T> {
    fn default() -> Self {
        Register(vec![Version { value: T::default(), call: 0, ended: 0, replaced: Tick::MAX }])
    }
}

impl<T: Copy> Register<T> {
    pub(crate) fn begin(&mut self, call: Tick, value: T) {
        self.0.push(Version { value, call, ended: Tick::MAX, replaced: Tick::MAX });
    }

    pub(crate) fn end(&mut self, call: Tick, now: Tick) {
        self.0.iter_mut().filter(|version| version.call == call).for_each(|version| version.ended = now);
    }

    /// Records that `call` has taken effect by `now`.
    pub(crate) fn commit(&mut self, call: Tick, now: Tick) {
        for version in self.0.iter_mut().filter(|version| version.ended < call) {
            version.replaced = version.replaced.min(now);
        }
    }

    /// Records that `call` has no effect.
    pub(crate) fn abort(&mut self, call: Tick) {
        self.0.retain(|version| version.call != call);
    }

    /// Records the value that a recovery has found.
    pub(crate) fn settle(&mut self, value: T, now: Tick) {
        self.begin(now, value);
        self.end(now, now);
        self.commit(now, now);
    }

    /// Returns the values that the register may have had at any moment from `since` until now.
    pub(crate) fn values(&self, since: Tick) -> Vec<T> {
        self.0.iter().filter(|version| version.replaced > since).map(|version| version.value).collect()
    }
}

/// A lower bound for an offset, with the times at which it rose.
#[derive(Clone, Debug, Default)]
pub(crate) struct Floor(Vec<(Tick, u64)>);

impl Floor {
    pub(crate) fn raise(&mut self, offset: u64, now: Tick) {
        if offset > self.at(now) {
            self.0.push((now, offset));
        }
    }

    pub(crate) fn lower(&mut self, offset: u64) {
        self.0.iter_mut().for_each(|(_, known)| *known = offset.min(*known));
    }

    pub(crate) fn at(&self, time: Tick) -> u64 {
        self.0.iter().filter(|(raised, _)| *raised <= time).map(|(_, offset)| *offset).max().unwrap_or(0)
    }
}
