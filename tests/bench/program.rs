//! The two programs that the benchmarks compare.

use derive_more::Display;

#[derive(Clone, Copy, Debug, Display, PartialEq, Eq)]
#[display(rename_all = "lowercase")]
pub enum Program {
    Hamesh,
    Keepalived,
}
