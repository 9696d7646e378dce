//! Shrinks a life that fails to few events that fail in the same way.
//!
//! It leaves out ever smaller runs of steps (Zeller and Hildebrandt, "Simplifying and Isolating Failure-Inducing
//! Input", 2002). No single step of the result can go, unless the tries ran out first.

use super::script::Script;

/// The shortest part of `script` found in at most `tries` runs that still `fails`.
pub fn shrink(mut script: Script, mut tries: usize, mut fails: impl FnMut(&Script) -> bool) -> Script {
    let mut run = script.steps.len().div_ceil(2);
    while run > 0 {
        let (before, mut end) = (script.steps.len(), script.steps.len());
        // Later steps go first: leaving them out changes nothing before them.
        while end > 0 && tries > 0 {
            let (mut shorter, start) = (script.clone(), end.saturating_sub(run));
            shorter.steps.drain(start..end);
            if fails(&shorter) {
                script = shorter;
            }
            (end, tries) = (start, tries - 1);
        }
        run = if run == 1 && script.steps.len() < before { 1 } else { run / 2 };
    }
    script
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_steps_that_matter_stay() {
        let numbers = |script: &Script| Vec::from_iter(script.steps.iter().map(|step| step.number));
        let fails = |script: &Script| [3, 4, 40].iter().all(|number| numbers(script).contains(number));
        assert_eq!(numbers(&shrink(Script::draw(1), 1000, fails)), [3, 4, 40]);
        assert!(fails(&shrink(Script::draw(1), 5, fails)));
    }
}
