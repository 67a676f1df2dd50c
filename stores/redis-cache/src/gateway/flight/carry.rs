//! Brings a large key's image to the other server of a moving slot, if no replay can update the key there.
//!
//! Such an image is too costly to make for every write. The receiver is asked first, because any later image
//! of the key also holds this write. Both servers limit how often they take part.
//!
//! With several replicas, a receiver asks in its reply to the image without a dump. The dump then goes to every replica
//! that has yet to accept the write, and only the owner limits how often.

use std::sync::Arc;

use annulus_ring::Handle;
use bytes::Bytes;
use smallvec::SmallVec;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::gateway::{
    backend::{Access, Command},
    image::Image,
    resp,
    steps::Steps,
};

/// The MiB of large keys that a gateway holds at a time. One key counts for at most half of that.
pub(crate) const CARRIED_MIB: usize = 128;

/// The large keys of one set of images.
#[derive(Debug)]
pub(super) struct Carry {
    from: Handle,
    to: SmallVec<Handle, 2>,
    /// How many of them have the current key.
    delivered: usize,
    /// Never empty. The last key is the current one.
    left: Vec<(Bytes, Image)>,
    phase: Phase,
    /// Held from the fetch until the delivery.
    memory: Option<OwnedSemaphorePermit>,
}

#[derive(Debug)]
enum Phase {
    Offer,
    Fetch,
    Deliver(Image),
}

impl Phase {
    fn first(image: &Image) -> Self {
        match image.is_keyed() {
            true => Self::Fetch,
            false => Self::Offer,
        }
    }
}

/// What a server's reply has achieved.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Progress {
    Next,
    /// The server is busy with other large keys.
    Wait,
    /// The receiver has the key's version, or has dropped the key.
    Arrived {
        is_dropped: bool,
    },
    /// The key no longer has a version of its own, so its image is outdated.
    Restart,
}

impl Carry {
    /// Takes images without a dump. `None` if there are none.
    pub(super) fn of<'a>(
        images: impl Iterator<Item = (&'a Bytes, &'a Image)>,
        from: Handle,
        to: &[Handle],
    ) -> Option<Self> {
        let left = Vec::from_iter(images.map(|(key, image)| (key.clone(), image.clone())));
        Some(Self {
            from,
            to: to.into(),
            delivered: 0,
            phase: Phase::first(&left.last()?.1),
            left,
            memory: None,
        })
    }

    /// Whether its next step goes to the sender, so that a receiver's reply belongs to an earlier step.
    pub(super) fn is_fetching(&self) -> bool {
        matches!(self.phase, Phase::Fetch)
    }

    pub(super) fn is_keyed(&self) -> bool {
        self.current().1.is_keyed()
    }

    pub(super) fn is_done(&self) -> bool {
        self.left.is_empty()
    }

    fn current(&self) -> &(Bytes, Image) {
        self.left.last().expect("a finished carry is dropped")
    }

    /// The image that is about to be delivered.
    pub(super) fn fetched(&mut self) -> Option<(&Bytes, &mut Image)> {
        match &mut self.phase {
            Phase::Deliver(image) => Some((&self.left.last()?.0, image)),
            _ => None,
        }
    }

    /// Takes the next step's share of `memory`. Returns whether the step may run.
    pub(super) fn reserve(&mut self, memory: &Arc<Semaphore>) -> bool {
        if !self.is_fetching() || self.memory.is_some() {
            return true;
        }
        let mib = self.current().1.missing_bytes().unwrap_or(0) >> 20;
        let share = u32::try_from(mib.min(CARRIED_MIB / 2)).unwrap_or(0);
        self.memory = memory.clone().try_acquire_many_owned(share).ok();
        self.memory.is_some()
    }

    /// The next step, and its server. Each step can be repeated.
    pub(super) fn step(&self, steps: &Steps<'_>) -> (Handle, Access, Command) {
        let (key, offered) = self.current();
        let keys = std::slice::from_ref(key);
        let steps = Steps { keys, ..*steps };
        let bytes = offered.missing_bytes().unwrap_or(0);
        let to = self.to[self.delivered];
        match (&self.phase, offered.is_keyed()) {
            (Phase::Offer, _) => (to, Access::Store, steps.offer(offered, bytes)),
            (Phase::Fetch, false) => (self.from, Access::Fetch, steps.fetch()),
            (Phase::Fetch, true) => (self.from, Access::Fetch, steps.refetch()),
            (Phase::Deliver(image), false) => (to, Access::Store, steps.deliver(image, bytes)),
            (Phase::Deliver(image), true) => {
                let images = std::slice::from_ref(image);
                (to, Access::Store, steps.store(images, false))
            }
        }
    }

    /// Takes the reply to [`Self::step`]. `None` if that is malformed.
    pub(super) fn advance(&mut self, reply: &Bytes) -> Option<Progress> {
        if self.is_fetching() {
            let image = Image::parse_all(reply, 1)?.pop()?;
            return Some(match image.missing_bytes() {
                Some(_) => Progress::Wait,
                None if image.is_exact() || (self.is_keyed() && !image.is_refused()) => {
                    self.phase = Phase::Deliver(image);
                    Progress::Next
                }
                None => Progress::Restart,
            });
        }
        let is_dropped = match resp::decode::<String>(reply)?.as_str() {
            "W" => return Some(Progress::Wait),
            "N" => {
                self.phase = Phase::Fetch;
                return Some(Progress::Next);
            }
            letter => letter == "D",
        };
        self.delivered += 1;
        if self.delivered == self.to.len() {
            self.left.pop();
            let next = (self.left.last()).map_or(Phase::Offer, |left| Phase::first(&left.1));
            (self.phase, self.delivered, self.memory) = (next, 0, None);
        }
        Some(Progress::Arrived { is_dropped })
    }
}
