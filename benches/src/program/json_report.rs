//! The JSON report: a run, and the conclusions that follow from it.

use std::collections::BTreeMap;

use serde::Serialize;
use serde_json::Value;

use crate::program::Result;
use crate::program::baseline::Changes;
use crate::program::capacity::Capacity;
use crate::program::field::Decision;
use crate::program::interfaces::{self, Effect};
use crate::program::layer::LayerAdvice;
use crate::program::model::Run;
use crate::program::recommendation::{Advice, Recommendation};
use crate::program::verdict::{self, Ranking, RowResult};

/// The contents of `report.json`. Loading it skips the conclusions, and draws them again.
#[derive(Serialize)]
struct Document<'a> {
    #[serde(flatten)]
    run: &'a Run,
    verdicts: BTreeMap<&'a str, RowResult<'a>>,
    ties: BTreeMap<&'a str, Vec<&'a str>>,
    decisions: BTreeMap<&'a str, RowDecision<'a>>,
    recommendation: Option<&'a Recommendation<'a>>,
    recommendations: &'a [Advice<'a>],
    #[serde(skip_serializing_if = "Option::is_none")]
    layer: Option<LayerAdvice>,
    interfaces: Vec<Effect<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    capacity: Option<Capacity<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    baseline: Option<Value>,
}

#[derive(Serialize)]
struct RowDecision<'a> {
    result: Decision,
    leaders: Vec<&'a str>,
    incumbent: &'a str,
    text: String,
}

impl<'a> RowDecision<'a> {
    fn of(run: &Run, row: &Ranking<'a>) -> Self {
        RowDecision {
            result: row.field.decision(),
            leaders: row.leaders().into_iter().map(|leader| &*leader.label).collect(),
            incumbent: &row.incumbent().label,
            text: verdict::best(run, row.scenario),
        }
    }
}

pub(crate) fn render(run: &Run, changes: Option<&Changes>) -> Result<String> {
    let recommendation = Recommendation::of(run);
    let rankings = Ranking::all(run);
    let changes = changes.map(serde_json::to_value).transpose()?;

    let document = Document {
        run,
        verdicts: run.scenarios.iter().map(|row| (&*row.name, RowResult::of(run, row))).collect(),
        ties: run.scenarios.iter().map(|row| (&*row.name, verdict::tied(run, row))).collect(),
        decisions: rankings.iter().map(|row| (&*row.scenario.name, RowDecision::of(run, row))).collect(),
        recommendation: recommendation.as_ref(),
        recommendations: recommendation.as_ref().map_or(&[], |one| &one.by_workload),
        layer: LayerAdvice::of(run),
        interfaces: interfaces::effects(run, usize::MAX),
        capacity: Capacity::of(run),
        baseline: changes.or_else(|| run.baseline.clone()),
    };
    Ok(serde_json::to_string_pretty(&document)? + "\n")
}
