//! Reduces a failing simulation run to a small set of steps that still fails in the same way.
//!
//! This is delta debugging: it removes ever shorter ranges of steps (Zeller and Hildebrandt, "Simplifying and Isolating
//! Failure-Inducing Input", 2002). No single step can be removed from the result, unless the tries ran out first.

/// Returns the smallest subset of `steps` that it finds for which `fails` is true, in at most `tries` calls.
pub fn shrink(mut steps: Vec<usize>, mut tries: usize, mut fails: impl FnMut(&[usize]) -> bool) -> Vec<usize> {
    let mut run = steps.len().div_ceil(2);
    while run > 0 {
        let before = steps.len();
        let mut end = before;
        // Try later steps first, because removing them does not affect earlier ones.
        while end > 0 && tries > 0 {
            let start = end.saturating_sub(run);
            let shorter = [&steps[..start], &steps[end..]].concat();
            if fails(&shorter) {
                steps = shorter;
            }
            end = start;
            tries -= 1;
        }
        run = if run == 1 && steps.len() < before { 1 } else { run / 2 };
    }
    steps
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_steps_that_matter_stay() {
        let fails = |steps: &[usize]| [3, 4, 40].iter().all(|number| steps.contains(number));
        assert_eq!(shrink((0..90).collect(), 1000, fails), [3, 4, 40]);
        assert!(fails(&shrink((0..90).collect(), 5, fails)));
    }
}
