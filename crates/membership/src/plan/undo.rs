//! The cost of undoing a plan at each step of its transition.

use annulus_ring::Step;

use super::Outlook;
use crate::reports::Held;

/// How a transition is undone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UndoMethod {
    /// Nothing has started, so the plan is simply dropped.
    Drop,
    /// One log entry aborts the transition, and the replica sets stay unchanged.
    Abort,
    /// Reads roll back to the old replica sets. The abort completes once every incoming replica
    /// acknowledges that.
    FlipBack,
    /// A new change must copy back whatever the former replicas no longer retain.
    NewChange,
}

impl UndoMethod {
    /// The name that status output and the API use.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Drop => "drop",
            Self::Abort => "abort",
            Self::FlipBack => "flip back",
            Self::NewChange => "new change",
        }
    }
}

/// How to undo a plan from one step, and what that costs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Undo {
    /// The step; `None` before the transition starts and after it ends.
    pub step: Option<Step>,
    /// The method of undoing.
    pub way: UndoMethod,
    /// The number of copies that undoing needs.
    pub copies: u32,
    /// An upper bound on the copied data that is discarded.
    pub wasted: Option<Held>,
    /// A description of the cost, for operators.
    pub words: String,
}

/// One row per step, in order, with a row before the first and one after the last.
pub(super) fn ways(outlook: &Outlook, rolls_back: bool) -> Vec<Undo> {
    let nothing = Some(Held::default());
    let mut ways = vec![Undo {
        step: None,
        way: UndoMethod::Drop,
        copies: 0,
        wasted: nothing,
        words: "nothing has started".to_owned(),
    }];
    let lost: u32 = outlook.nodes.iter().map(|node| node.lost).sum();
    let words = if !rolls_back {
        ways.push(Undo {
            step: Some(Step::CatchingUp),
            way: UndoMethod::Abort,
            copies: lost,
            wasted: None,
            words: "a mover cancels the running moves; slots that have switched need new ones"
                .to_owned(),
        });
        format!("a new change must move {lost} replicas back")
    } else {
        let forward = Step::ALL
            .into_iter()
            .filter(|step| *step != Step::FlippingBack);
        ways.extend(forward.map(|step| at(step, outlook)));
        format!(
            "the soak is over: a new change must rebuild {lost} replicas; nodes with a retained \
             copy fetch only the differences"
        )
    };
    ways.push(Undo {
        step: None,
        way: UndoMethod::NewChange,
        copies: lost,
        wasted: outlook.copied,
        words,
    });
    ways
}

fn at(step: Step, outlook: &Outlook) -> Undo {
    let receivers = outlook.nodes.iter().filter(|node| node.gained > 0).count();
    let nothing = Some(Held::default());
    let (way, copied, words) = match step {
        Step::Prepared => {
            let ranges = outlook.hand_overs.leaving;
            let words = match ranges {
                0 => "one log entry; nothing was copied".to_owned(),
                _ => format!(
                    "one log entry; nothing was copied, and primary rebalancing corrects up to \
                     {ranges} slot(s) that changed owner"
                ),
            };
            (UndoMethod::Abort, false, words)
        }
        Step::Writing => {
            let words = "one log entry; incoming replicas discard the writes they received";
            (UndoMethod::Abort, false, words.to_owned())
        }
        Step::Copying | Step::CatchingUp | Step::Verified | Step::Joint => {
            let words = "one log entry; incoming replicas discard the data they copied";
            (UndoMethod::Abort, true, words.to_owned())
        }
        Step::Switched => {
            let words = format!(
                "nothing is copied; reads return to the old replica sets immediately, and the \
                 change ends when {receivers} incoming node(s) have acknowledged the rollback"
            );
            (UndoMethod::FlipBack, true, words)
        }
        Step::FlippingBack => {
            let words = "the transition is already rolling back";
            (UndoMethod::FlipBack, true, words.to_owned())
        }
    };
    Undo {
        step: Some(step),
        way,
        copies: 0,
        wasted: if copied { outlook.copied } else { nothing },
        words,
    }
}
