//! The lease record, which lets a restarted process resume the session of the previous one.
//!
//! A grant is added before it is claimed, and removed before its Release is sent. The whole record is removed before
//! `OpenSession` and `CloseSession`. It therefore never lists a grant that a pending proposal gives up.

mod contents;
mod file;

pub use contents::LeaseRecord;
pub use file::RecordFile;
