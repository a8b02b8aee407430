//! The loop of paired rounds. `xtask` and `kseg-bench-logs` include this file, so it uses only the standard library.
//!
//! Each round gives every candidate one turn. Ratios are taken within a round, which cancels drift in the machine's speed.

/// Calls `turn(candidate, round)` and returns each candidate's results in round order.
///
/// Rounds are numbered from 0, and the results of the first `warm_up` rounds are discarded. Before each later round,
/// `proceed` gets the number of rounds measured so far.
pub(crate) fn paired<T, E>(
    candidates: usize,
    warm_up: usize,
    mut proceed: impl FnMut(usize) -> bool,
    mut turn: impl FnMut(usize, usize) -> Result<T, E>,
) -> Result<Vec<Vec<T>>, E> {
    let mut results: Vec<Vec<T>> = (0..candidates).map(|_| Vec::new()).collect();
    for round in (0..).take_while(|&round| round < warm_up || proceed(round - warm_up)) {
        for candidate in order(candidates, round) {
            let result = turn(candidate, round)?;
            results[candidate].extend((round >= warm_up).then_some(result));
        }
    }
    Ok(results)
}

/// Reverses the order in every second round, and rotates it after each such pair.
fn order(candidates: usize, round: usize) -> Vec<usize> {
    // Rotating two candidates would undo the alternation.
    let shift = if candidates > 2 { round / 2 } else { 0 };
    let mut order: Vec<usize> = (0..candidates).map(|index| (index + shift) % candidates).collect();
    if round % 2 == 1 {
        order.reverse();
    }
    order
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_candidates_alternate_and_the_warm_up_is_discarded() {
        let mut seen = Vec::new();
        let turn = |candidate, round| {
            seen.push(candidate);
            Ok::<_, ()>(10 * candidate + round)
        };
        assert_eq!(paired(2, 1, |done| done < 3, turn), Ok(vec![vec![1, 2, 3], vec![11, 12, 13]]));
        assert_eq!(seen, [0, 1, 1, 0, 0, 1, 1, 0]);
    }

    #[test]
    fn every_candidate_takes_every_position_equally_often() {
        for position in 0..5 {
            let mut seen: Vec<_> = (0..10).map(|round| order(5, round)[position]).collect();
            seen.sort_unstable();
            assert_eq!(seen, [0, 0, 1, 1, 2, 2, 3, 3, 4, 4]);
        }
    }
}
