//! Atomics from `std`, or from loom under `--cfg loom`. The rest of the crate imports them from here.

#[cfg(not(loom))]
mod imp {
    pub(crate) type AtomicU32 = std::sync::atomic::AtomicU32;
    pub(crate) type AtomicUsize = std::sync::atomic::AtomicUsize;
    pub(crate) type Ordering = std::sync::atomic::Ordering;
}

#[cfg(loom)]
mod imp {
    pub(crate) type AtomicU32 = loom::sync::atomic::AtomicU32;
    pub(crate) type AtomicUsize = loom::sync::atomic::AtomicUsize;
    pub(crate) type Ordering = loom::sync::atomic::Ordering;
}

pub(crate) use imp::*;
