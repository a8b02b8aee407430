//! Coroutines with stacks that are large enough for a debug build.

use std::cell::{Cell, RefCell};
use std::ptr::NonNull;

use corosensei::Yielder;
use corosensei::stack::DefaultStack;

pub(super) const STACK_BYTES: usize = 1 << 20;

thread_local! {
    /// The stacks that the next interleaving can use again.
    static STACKS: RefCell<Vec<DefaultStack>> = const { RefCell::new(Vec::new()) };
}

loom::thread_local! {
    /// The yielder of the coroutine that this loom thread is running.
    static YIELDER: Cell<Option<NonNull<Yielder<(), ()>>>> = Cell::new(None);
}

fn take_stack() -> DefaultStack {
    let unused = STACKS.with_borrow_mut(Vec::pop);
    unused.unwrap_or_else(|| DefaultStack::new(STACK_BYTES).expect("no memory for a stack"))
}

fn keep_stack(stack: DefaultStack) {
    // A thread that exits needs no more stacks.
    let _ = STACKS.try_with(|stacks| stacks.borrow_mut().push(stack));
}

/// Calls `work` on a large stack. That of loom's first thread has a fixed size.
pub(super) fn on_large_stack(work: impl FnOnce()) {
    let mut stack = take_stack();
    corosensei::on_stack(&mut stack, work);
    keep_stack(stack);
}

/// A function that can [`suspend`] itself. The option is `None` only during the drop.
pub(super) struct Coroutine(Option<corosensei::Coroutine<(), (), ()>>);

impl Coroutine {
    pub(super) fn new(work: Box<dyn FnOnce()>) -> Coroutine {
        let body = move |yielder: &Yielder<(), ()>, ()| {
            YIELDER.with(|running| running.set(Some(NonNull::from(yielder))));
            // A panic ends the loom thread too, so it cannot use the pointer again.
            work();
            YIELDER.with(|running| running.set(None));
        };
        Coroutine(Some(corosensei::Coroutine::with_stack(take_stack(), body)))
    }

    /// Runs the function until it suspends itself. Returns `false` if it has ended instead.
    pub(super) fn resume(&mut self) -> bool {
        let coroutine = self.0.as_mut().expect("the coroutine exists");
        coroutine.resume(()).as_yield().is_some()
    }
}

/// Returns from the running coroutine's [`resume`](Coroutine::resume), and continues at the next one.
pub(super) fn suspend() {
    let yielder = YIELDER.with(Cell::take).expect("a coroutine is running");
    // SAFETY: the pointer is set only while this thread runs the coroutine on whose stack the yielder is stored.
    unsafe { yielder.as_ref() }.suspend(());
    YIELDER.with(|running| running.set(Some(yielder)));
}

impl Drop for Coroutine {
    fn drop(&mut self) {
        let mut coroutine = self.0.take().expect("a coroutine is dropped once");
        if !coroutine.done() {
            // Its destructors would call loom after the end of the interleaving.
            // SAFETY: nothing that refers to this stack runs again, because all threads of that interleaving have ended.
            unsafe { coroutine.force_reset() };
        }
        keep_stack(coroutine.into_stack());
    }
}
