//! The shards that a search coordinator queries, on this node and on others.

/// The address of a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShardPlace {
    /// A node of the cluster. 0 is the client's node.
    pub node: u16,
    /// A core of that node.
    pub core: u16,
}

/// Stands for all cores of a node.
const ALL: u16 = u16::MAX;

impl ShardPlace {
    /// A shard of the client's node.
    #[must_use]
    pub fn own(core: u16) -> Self {
        Self { node: 0, core }
    }

    /// All shards of another node.
    #[must_use]
    pub fn all_of(node: u16) -> Self {
        Self { node, core: ALL }
    }

    /// Whether it is on the client's node.
    #[must_use]
    pub fn is_own(self) -> bool {
        self.node == 0
    }

    /// The core as it is written in requests to another node.
    #[must_use]
    pub fn core_name(self) -> String {
        if self.core == ALL { "*".to_owned() } else { self.core.to_string() }
    }
}

/// The shards that a coordinator sends its requests to.
#[derive(Clone, Debug)]
pub struct Audience {
    /// All shards.
    pub places: Vec<ShardPlace>,
    /// The number of cores of the client's node.
    pub cores: u16,
    /// The client's core.
    pub own: u16,
}

impl Audience {
    /// Whether there are several shards.
    pub(crate) fn is_many(&self) -> bool {
        self.places.len() > 1 || self.is_far()
    }

    /// Whether any shard is on another node.
    pub(crate) fn is_far(&self) -> bool {
        self.places.iter().any(|place| !place.is_own())
    }
}

/// A response from a shard.
#[derive(Clone, Copy, Debug)]
pub struct Answered<'a> {
    /// The index of its request in the last round.
    pub question: usize,
    /// The shard that responded.
    pub place: ShardPlace,
    /// The encoded response.
    pub answer: &'a [u8],
}
