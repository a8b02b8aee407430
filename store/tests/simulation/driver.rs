//! Running the steps of a plan, through the lives of the writing process.

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use fastrand::Rng;
use kseg_io_backends::Loss;
use kseg_io_backends::internal::env;
use kseg_io_backends::internal::env::simulation::block_on;
use kseg_io_backends::internal::env::{JoinHandle, simulation};
use kseg_log::internal::inspect::DirSnapshot;
use kseg_repair::{Repair, StepKind};
use kseg_store::{Error, ErrorKind, Store, TopicConfig};

use crate::calls::{Caller, Program};
use crate::campaign::panic_message;
use crate::coverage::RarePath;
use crate::damage::Target;
use crate::excuses::Excuse;
use crate::expected::Symptom;
use crate::moments::Moment;
use crate::plan::{Action, Choose, DAY, HOUR, Operator, Plan, Step, Stop, Trouble};
use crate::reads::view_store;
use crate::run::{Checked, Outcome, ROOT, Rule, Run, Shared, Violation};
use crate::tools::verify;

/// The most calls that overlap.
const THREADS: usize = 4;
/// The number of restarts after which a store without an operator must work.
pub(crate) const RESTARTS: u32 = 3;
/// The topic that makes a store wide. No call uses it.
pub(crate) const IDLE: &str = "idle";

pub(crate) struct Driver {
    pub(crate) run: Arc<Run>,
    pub(crate) rng: Rng,
    steps: VecDeque<Step>,
    /// Whether the last process closed the store without an error, and the model knows all of its contents.
    is_closed: bool,
    /// The number of times in a row that damage has kept the store from opening.
    refusals: u32,
    earlier: Option<Moment>,
}

/// Runs a plan in a new simulation.
pub(crate) fn execute(plan: &Plan) -> Outcome {
    let outcome = Arc::new(Shared::<Outcome>::default());
    let (own_plan, own_outcome) = (plan.clone(), Arc::clone(&outcome));
    let main = move || {
        let run = Run::new(&own_plan, own_outcome);
        let rng = Rng::with_seed(own_plan.seed);
        Driver { run, rng, steps: own_plan.steps.into(), is_closed: true, refusals: 0, earlier: None }
            .run_plan();
    };
    let result = catch_unwind(AssertUnwindSafe(|| simulation::run(plan.seed, main)));

    let mut outcome = std::mem::take(&mut *outcome.get());
    if let Err(panic) = result {
        outcome.violation = outcome.violation.or(Rule::NoPanicOrHang.broken(panic_message(&*panic)).err());
    }
    outcome
}

impl Driver {
    fn run_plan(&mut self) {
        if self.run.config.is_wide {
            self.live(|_, program| {
                program.store.topic_with(IDLE, idle_config()).unwrap();
                Stop::Close
            });
        }

        while !self.steps.is_empty() && !self.run.has_failed() {
            let mut last = None;
            self.live(|driver, program| driver.take_steps(program, &mut last));

            match last {
                Some(Action::Restart(_, Some(Trouble::Damage))) => {
                    self.run.damage_a_file(&mut self.rng, false)
                }
                Some(Action::Restart(_, Some(trouble))) => self.run.arm(trouble, &mut self.rng),
                Some(Action::Settle) => self.settle_with_restarts(),
                _ => {}
            }
        }

        self.live(|_, _| Stop::Close);
        self.run.wait_for_tools();
        self.check_panics();
    }

    fn check_panics(&self) {
        if let Some(message) = simulation::take_panics().first() {
            self.run.fail(Rule::NoPanicOrHang, message);
        }
    }

    /// Starts processes until one opens the store, and runs `work` in that one.
    pub(crate) fn live(&mut self, mut work: impl FnMut(&mut Driver, &Arc<Program>) -> Stop) {
        while !self.run.has_failed() {
            let was_closed = self.is_closed;
            let opened = simulation::process(self.run.config.descriptor_limit, || {
                let program = self.open()?;
                let stop = work(self, &program);
                self.stop(&program.store, stop);
                Ok::<(), Error>(())
            });

            let is_refused = opened.as_ref().is_err_and(|error| self.is_refusal(error));
            self.clean_up();
            match opened {
                Ok(()) => return,
                Err(error) if is_refused => self.respond_to_refusal(&error, was_closed),
                Err(_) => self.run.relieve(),
            }
        }
    }

    /// Opens the store with random options, and compares it with the model.
    fn open(&mut self) -> Result<Arc<Program>, Error> {
        let (run, rng) = (&self.run, &mut self.rng);
        let was_closed = std::mem::take(&mut self.is_closed);
        let journal_size = rng.pick(&run.config.journal_sizes);
        let repairs_itself = run.config.operator == Operator::Absent;
        run.oracle.get().repairs_itself = repairs_itself;
        run.oracle.get().may_accept_losses |= repairs_itself;
        run.note(format_args!("open with a journal of {journal_size} bytes"));
        run.note_lost_topics();

        let options = Store::builder()
            .custom_backend(run.start_writer())
            .maintenance_interval(run.config.maintenance_interval)
            .self_repair(repairs_itself)
            .journal_size(journal_size)
            .recovery_size(rng.pick(&[0, 64 << 10, 4 << 20, 256 << 20]))
            .write_buffer_size(rng.pick(&[16 << 10, 32 << 20, 32 << 20]))
            .batch_size(rng.pick(&[1000, 64 << 10, 64 << 10]))
            .queue_size(rng.pick(&[2000, 1 << 20, 1 << 20]));
        let opened = if rng.bool() { options.open(ROOT) } else { block_on(options.open_async(ROOT)) };

        run.host.get().writer.is_recovering = false;
        let names_journal =
            |store: &Store| store.recovery().warnings.iter().any(|text| text.contains("journal"));
        let is_silent = !run.is_dead() && opened.as_ref().is_ok_and(|store| !names_journal(store));
        run.host.get().circumstances.note_open(is_silent);
        if run.is_damaged() && (opened.is_err() || run.is_dead()) {
            run.reach(RarePath::FailedOpenAfterDamage);
        }
        let store = opened.inspect_err(|error| run.check_reserve("open", error))?;
        run.judge(|oracle| oracle.note_position_losses(&store.recovery().position_losses));
        run.judge(|oracle| oracle.check_may_open());
        self.refusals = 0;
        self.check_warnings(&store, was_closed);
        self.restore_settings(&store)?;
        self.run.report_losses(&store);

        // Reading would open the topics that a large store leaves closed.
        let is_known = was_closed && !self.run.is_damaged();
        if !is_known || self.rng.one_in(3) {
            self.check_contents(&store)?;
        }
        Ok(Arc::new(Program { store, has_journal: journal_size > 0, handles: Shared::default() }))
    }

    /// Configures the topics again whose settings the store reports as lost.
    fn restore_settings(&self, store: &Store) -> Result<(), Error> {
        let run = &self.run;
        let lost = &store.recovery().lost_settings;

        for name in lost {
            if !run.has_damage(|damage| damage.path.file_stem().is_some_and(|stem| stem == "kseg-topics")) {
                let symptom = run.topic_names().find(|known| known == name).map(Symptom::EntryIsLost);
                let message = format!("topic {name} has lost its undamaged settings");
                run.fail_with(Violation { rule: Rule::Topics, message, symptom });
            }

            let config = if name == IDLE {
                idle_config()
            } else {
                let plan =
                    run.config.topics.iter().find(|plan| plan.name == name).expect("the topic is planned");
                let now = run.oracle.get().tick();
                let settings = run.oracle.get().settings(plan.name, now).pop();
                plan.config(settings.expect("the topic was configured"))
            };
            store.topic_with(name, config)?;
        }
        Ok(())
    }

    /// Checks that only a crash, a fault or damage causes a warning.
    fn check_warnings(&self, store: &Store, was_closed: bool) {
        let run = &self.run;
        let has_cause = !was_closed || run.is_damaged() || run.host.get().writer.has_fault();

        for warning in &store.recovery().warnings {
            run.report(warning);
            let has_unfinished_creation = run.oracle.get().has_unfinished_creation();
            if !has_cause && !run.excused.allows(Excuse::UnfinishedCreation, has_unfinished_creation) {
                run.judge(|_| Rule::NoFalseAlarm.broken(format_args!("open warned: {warning}")));
            }
        }
    }

    fn check_contents(&self, store: &Store) -> Result<(), Error> {
        let (view, errors) = view_store(store, &self.run.config);
        for (topic, error) in errors {
            if self.run.has_fault_for(&error) {
                return Err(error);
            }
            self.run.explain_in(&[topic], &error);
        }

        self.run.report_losses(store);
        self.run.judge(|oracle| oracle.recover(&view));
        Ok(())
    }

    /// Returns whether the store's files caused a failure to open it, rather than a fault of the machine.
    fn is_refusal(&self, error: &Error) -> bool {
        if self.run.is_dead() {
            return false;
        }
        self.run.report(format_args!("open failed with {:?}: {error}", error.kind()));

        !self.run.has_fault_for(error)
    }

    fn respond_to_refusal(&mut self, error: &Error, was_closed: bool) {
        let oracle = self.run.oracle.get();
        let mut harmful = oracle.damage.iter().filter(|damage| !oracle.is_harmless(damage));
        // After a clean shutdown, only the end of a log is checked.
        let is_documented = !oracle.repairs_itself
            && harmful.any(|damage| {
                !was_closed || damage.target != Target::Segment || damage.is_at_end || damage.is_live
            });
        drop(oracle);

        self.refusals += 1;
        if !is_documented {
            self.run.fail(Rule::Opens, error);
        } else if self.refusals > RESTARTS {
            self.run.fail(Rule::Progress, format_args!("the store never opens: {error}"));
        } else {
            self.repair();
        }
    }

    /// Runs `kseg repair --write` until no fault interrupts it.
    pub(crate) fn repair(&mut self) {
        while !self.run.has_failed() {
            self.run.note("repair");
            self.run.host.get().circumstances.note_open(false);
            self.run.reach(RarePath::Repair);
            self.run.oracle.get().may_accept_losses = true;
            self.is_closed = false;
            let damaged_files = self.run.oracle.get().damage.len();

            let result = simulation::process(simulation::DESCRIPTOR_LIMIT, || repair(&self.run));
            let writer = self.run.host.get().writer;
            let has_new_damage = self.run.oracle.get().damage.len() > damaged_files;
            let was_interrupted =
                writer.is_dead || writer.loses_power || writer.has_fault() || has_new_damage;
            self.clean_up();

            if !was_interrupted {
                match (result, self.verify()) {
                    (Err(error), _) => self.run.fail(Rule::Repairs, error),
                    (_, Err(found)) => self.run.fail_with(Violation { rule: Rule::Repairs, ..found }),
                    _ => {}
                }
                return;
            }
            self.run.reach(RarePath::InterruptedRepair);
            self.run.relieve();
        }
    }

    pub(crate) fn verify(&self) -> Checked {
        simulation::process(simulation::DESCRIPTOR_LIMIT, || verify(&*self.run.disk()))
    }

    /// Takes steps until the process has to end. `last` receives the step that ends it, if one does.
    fn take_steps(&mut self, program: &Arc<Program>, last: &mut Option<Action>) -> Stop {
        let run = Arc::clone(&self.run);
        let mut threads = VecDeque::new();

        while !run.is_dead() && !run.host.get().writer.must_reopen {
            let Some(Step { action, seed, overlaps }) = self.steps.pop_front() else { break };
            simulation::reseed(seed);
            self.rng.seed(!seed);

            match action {
                Action::Call(api) => {
                    let caller = Caller::new(&run, program, self.rng.u64(..));
                    threads.push_back(env::spawn("caller", move || caller.call(api)).unwrap());
                    join(&mut threads, if overlaps { THREADS - 1 } else { 0 });
                }
                Action::Tool(tool) => run.start_tool(tool, self.rng.fork()),
                Action::Arm(trouble) => run.arm(trouble, &mut self.rng),
                Action::Relieve => run.relieve(),
                Action::Wait => self.wait(),
                Action::JumpClock => {
                    join(&mut threads, 0);
                    self.jump_clock();
                }
                Action::Settle => {
                    join(&mut threads, 0);
                    if !self.settle(program) {
                        *last = Some(action);
                        break;
                    }
                }
                Action::Restart(stop, _) => {
                    *last = Some(action);
                    if stop == Stop::Close {
                        break;
                    }
                    return stop;
                }
            }
            self.check_panics();
        }

        if !run.is_dead() {
            join(&mut threads, 0);
        }
        Stop::Close
    }

    fn wait(&mut self) {
        let short = Duration::from_millis(self.rng.scaled(17));
        let time = self.rng.pick(&[short, short, short, short, Duration::from_secs(11), 2 * HOUR, 2 * DAY]);
        self.run.note(format_args!("wait {time:?}"));
        simulation::advance(time);
    }

    fn jump_clock(&mut self) {
        let (now, boot) = (env::now(), UNIX_EPOCH + Duration::from_secs(10));
        let time = self.rng.pick(&[
            boot,
            boot.max(now - HOUR / 2),
            boot.max(now - 2 * DAY),
            now + 2 * HOUR,
            now + 400 * DAY,
        ]);
        self.run
            .note(format_args!("set the clock to {} s", time.duration_since(UNIX_EPOCH).unwrap().as_secs()));

        self.run.oracle.get().note_time();
        simulation::set_wall_clock(time);
    }

    fn stop(&mut self, store: &Store, stop: Stop) {
        let run = &self.run;
        if !run.is_dead() {
            run.note(format_args!("{stop:?}"));
        }
        if stop != Stop::Close {
            let writer = &mut run.host.get().writer;
            writer.is_dead = true;
            writer.loses_power |= stop == Stop::PowerLoss;
        }

        // In a dead process, this only ends the threads.
        let since = run.oracle.get().tick();
        run.oracle.get().last_stop = since;
        run.host.get().writer.is_closing = true;
        match if self.rng.bool() { store.close() } else { block_on(store.close_async()) } {
            _ if run.is_dead() => {}
            Ok(()) => {
                run.oracle.get().flushed(None, since);
                let writer = run.host.get().writer;
                self.is_closed = !writer.has_met_full_disk && !writer.has_failed_sync;
            }
            Err(error) => {
                run.host.get().writer.has_failed_close = true;
                run.explain(&error);
            }
        }
        assert_eq!(store.topic("events").unwrap_err().kind(), ErrorKind::Closed);
    }

    /// Prepares the machine for the next process.
    fn clean_up(&mut self) {
        let run = &self.run;
        self.check_panics();
        run.oracle.get().end_calls();
        run.host.get().crashes += u32::from(!self.is_closed);

        let mut is_closed = self.is_closed;
        if run.host.get().writer.loses_power {
            run.disk().cut_at(0);
            run.wait_for_tools();
            run.forget_copies();
            run.reboot(&mut self.rng);

            // The record of a close is not synced.
            let files = || DirSnapshot::read(&run.disk().after(Loss::Nothing), Path::new(ROOT));
            is_closed = is_closed && files().is_ok_and(|files| files.is_closed());
        } else if is_closed {
            run.oracle.get().note_clean_shutdown();
            run.repeat_copy(&mut self.rng);
        }
        run.mix_moments(&mut self.earlier, is_closed, &mut self.rng);
    }
}

/// Names a setting, because only that replaces lost ones.
fn idle_config() -> TopicConfig {
    TopicConfig::new().partitions(64).compacted(false)
}

/// Waits for the oldest threads until at most `remaining` are left. The driver collects their panics.
fn join(threads: &mut VecDeque<JoinHandle<()>>, remaining: usize) {
    while threads.len() > remaining {
        drop(threads.pop_front().unwrap().join());
    }
}

fn repair(run: &Arc<Run>) -> Result<(), kseg_log::Error> {
    let repair = Repair::new(run.start_writer());

    // The first plan may only replay the journal.
    for _ in 0..2 {
        let mut plan = repair.plan(Path::new(ROOT))?;
        let applied = plan.apply();
        for step in plan.steps().iter().filter(|step| step.kind != StepKind::Rebuild) {
            run.report(format_args!(
                "{:?} {:?} in {}: {}",
                step.kind,
                step.offsets,
                step.path.display(),
                step.message
            ));
        }

        applied?;
        if !plan.needs_second_pass() {
            break;
        }
    }
    Ok(())
}
