//! Derives the settings and recipes of a schedule from its seed.

use std::time::Duration;

use rand::{RngExt, SeedableRng, rngs::StdRng};
use serde::{Deserialize, Serialize};

/// A scripted fault that no seed draws: a holder writes to the ledger after its lock has passed on.
pub const STALE_WRITE: &str = "stale write";

/// How the clients of a schedule differ from the defaults.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Setting {
    Default,
    /// A TTL and `max_ttl` of 60 s.
    LongTtl,
    /// A TTL and `max_ttl` of 2 s, so that more happens between two faults.
    ShortTtl,
    WithoutRenewal,
    /// The deployment must make its servers durable.
    TrustDurability,
    /// The launcher passes the store a pool.
    FromPool,
    /// The deployment gives some clients no ACL permissions for hashes.
    NarrowAcl,
}

impl Setting {
    fn ttl(self) -> Duration {
        if self == Self::LongTtl {
            Duration::from_mins(1)
        } else if self == Self::ShortTtl {
            Duration::from_secs(2)
        } else {
            Duration::from_secs(10)
        }
    }
}

/// One kind of task in the workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Recipe {
    /// `try_acquire` of a new name, beside `is_ready`. Every schedule has it.
    Probe,
    /// `run` on a contended name and on new ones, with spawned work.
    Run,
    /// `try_acquire` and `extend` on a name that is usually held.
    TryAcquire,
    AcquireAll,
    /// Dozens of locks that are held for several TTLs.
    ManyLocks,
    Permits,
    /// Readers and every kind of writer on one name, and readers on the names of `Run` and `AcquireAll`.
    ReadWrite,
    Election,
    Tickets,
    Once,
    /// A frequent job, which an operator pauses and resumes.
    Schedule,
    /// A job that only runs when an operator triggers it.
    Triggers,
    /// Fenced transfers between accounts, and fenced readers. It needs a bank, so only
    /// [`Plan::with_ledger`] adds it.
    Ledger,
    Partitions,
    /// A contended lock whose readers and writers an operator revokes.
    Revocation,
    /// `permits` beside `permit`.
    PermitSets,
    /// Writers that become readers, beside other readers.
    Downgrade,
}

impl Recipe {
    /// The recipes that a seed can draw.
    pub const ALL: [Self; 12] = [
        Self::Probe,
        Self::Run,
        Self::TryAcquire,
        Self::AcquireAll,
        Self::ManyLocks,
        Self::Permits,
        Self::ReadWrite,
        Self::Election,
        Self::Tickets,
        Self::Once,
        Self::Schedule,
        Self::Triggers,
    ];

    /// The recipes that [`Plan::with_extra_recipe`] draws from. `verify` does not run them.
    pub const EXTRA: [Self; 4] =
        [Self::Partitions, Self::Revocation, Self::PermitSets, Self::Downgrade];

    /// Returns the name for which all clients contend, if the recipe has one.
    pub fn lock(self) -> Option<&'static str> {
        Some(match self {
            Self::Run => "hot",
            Self::TryAcquire => "held",
            Self::AcquireAll => "set",
            Self::Permits => "permits",
            Self::ReadWrite => "read-write",
            Self::Election => "leader",
            Self::Tickets => "ticket",
            Self::Schedule => "scheduled",
            Self::Triggers => "triggered",
            Self::Ledger => "ledger",
            Self::Partitions => "partitions#partition-0",
            Self::Revocation => "revoked",
            Self::PermitSets => "permit-sets",
            Self::Downgrade => "downgraded",
            Self::Probe | Self::ManyLocks | Self::Once => return None,
        })
    }
}

/// The parameters of one schedule. A runner may change them before it starts the schedule.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plan {
    pub seed: u64,
    pub setting: Setting,
    pub recipes: Vec<Recipe>,
    pub ttl: Duration,
    /// The number of clients that run at a time.
    pub clients: usize,
    /// How long new faults start.
    pub length: Duration,
    /// The average pause between two calls of a task.
    pub pause: Duration,
    /// The same for the ledger.
    #[serde(default)]
    pub transfer_pause: Duration,
    /// Whether to kill servers and clients in addition to the faults that the seed draws. If faults
    /// come one at a time, a full recovery also separates them, which `length` excludes.
    #[serde(default)]
    pub is_dense: bool,
    /// Restricts the faults to these, unless it is empty.
    pub only_faults: Vec<String>,
    /// The start of every lock's and job's name.
    pub prefix: String,
}

impl Plan {
    /// Returns the pause between a client's probes, which measure availability.
    #[must_use]
    pub fn probe_pause(&self) -> Duration {
        self.pause.clamp(Duration::from_millis(500), Duration::from_secs(2))
    }

    /// Returns the plan of a seed. Three in five have the default setting, and the rest one of `settings`.
    pub fn draw(seed: u64, settings: &[Setting]) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let candidate = settings.get(rng.random_range(0..settings.len().max(1))).copied();
        let setting = match candidate {
            Some(candidate) if rng.random_ratio(2, 5) => candidate,
            _ => Setting::Default,
        };
        let ttl = setting.ttl();

        // Each recipe is included with this probability. It is usually low, because a small
        // workload reaches states that all recipes together would crowd out.
        let percent = [15, 15, 30, 30, 50, 100][rng.random_range(0..6)];

        // Every plan has `Probe`, which is at index 0, and at least one other recipe.
        let guaranteed = Recipe::ALL[rng.random_range(1..Recipe::ALL.len())];
        let recipes = Recipe::ALL.into_iter().filter(|recipe| {
            rng.random_ratio(percent, 100) || [Recipe::Probe, guaranteed].contains(recipe)
        });

        Self {
            seed,
            setting,
            recipes: recipes.collect(),
            ttl,
            clients: 3,
            length: ttl * 4,
            pause: ttl / 10,
            transfer_pause: Duration::ZERO,
            is_dense: false,
            only_faults: Vec::new(),
            prefix: String::new(),
        }
    }

    /// Adds the ledger, whose clients pause for this long on average between two transfers.
    #[must_use]
    pub fn with_ledger(mut self, transfer_pause: Duration) -> Self {
        self.recipes.push(Recipe::Ledger);
        Self { transfer_pause, ..self }
    }

    /// Adds one of [`Recipe::EXTRA`], which the seed determines.
    #[must_use]
    pub fn with_extra_recipe(mut self) -> Self {
        let index = StdRng::seed_from_u64(!self.seed).random_range(0..Recipe::EXTRA.len());
        self.recipes.push(Recipe::EXTRA[index]);
        self
    }

    /// Restricts the faults. [`STALE_WRITE`] alone also restricts the recipes to the ledger.
    #[must_use]
    pub fn with_only_faults(mut self, faults: &[String]) -> Self {
        self.only_faults = faults.to_vec();
        if self.is_stale_write() {
            self.recipes = vec![Recipe::Probe, Recipe::Ledger];
            self.transfer_pause = self.ttl / 100;
        }
        self
    }

    /// Whether the schedule runs the script of [`STALE_WRITE`] instead of random faults.
    pub fn is_stale_write(&self) -> bool {
        self.only_faults == [STALE_WRITE]
    }

    /// Whether a recipe has readers.
    pub fn has_readers(&self) -> bool {
        let with_readers =
            [Recipe::ReadWrite, Recipe::Ledger, Recipe::Revocation, Recipe::Downgrade];
        with_readers.iter().any(|recipe| self.recipes.contains(recipe))
    }

    /// Returns the full name of the recipe's [contended lock](Recipe::lock).
    pub fn lock(&self, recipe: Recipe) -> String {
        format!("{}{}", self.prefix, recipe.lock().unwrap_or_default())
    }

    /// Returns a plan with the default setting and all recipes.
    pub fn with_all_recipes(seed: u64) -> Self {
        Self { recipes: Recipe::ALL.into(), ..Self::draw(seed, &[]) }
    }
}
