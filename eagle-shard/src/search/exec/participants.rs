//! The audience of a conversation: all shards that it is about, on this node and on others.

/// Where a shard is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShardPlace {
    /// A node of the cluster; 0: the node of the client.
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

    /// The core as questions to another node name it.
    #[must_use]
    pub fn core_name(self) -> String {
        if self.core == ALL { "*".to_owned() } else { self.core.to_string() }
    }
}

/// Whom a conversation asks.
#[derive(Clone, Debug)]
pub struct Audience {
    /// All shards.
    pub places: Vec<ShardPlace>,
    /// How many cores the client's node has.
    pub cores: u16,
    /// The client's core.
    pub own: u16,
}

impl Audience {
    /// Whether there are several shards.
    pub(crate) fn is_many(&self) -> bool {
        self.places.len() > 1 || self.is_far()
    }

    /// Whether there are other nodes.
    pub(crate) fn is_far(&self) -> bool {
        self.places.iter().any(|place| !place.is_own())
    }
}

/// What a shard has answered.
#[derive(Clone, Copy, Debug)]
pub struct Answered<'a> {
    /// Which of the last questions it was.
    pub question: usize,
    /// The shard.
    pub place: ShardPlace,
    /// The answer.
    pub answer: &'a [u8],
}
