//! Value types shared by the configuration, the state machines and the kernel interfaces. Nothing
//! here performs I/O.

pub mod address;
pub mod digest;
pub mod event;
pub mod histogram;
pub mod ipvs;
pub mod link;
pub mod private_text;
pub mod resource;
pub mod resource_status;
pub mod route;
pub mod script;
pub mod serial_error;
pub mod text;
pub mod track;

/// The name of a virtual router: a `[vip.NAME]` section or a `vrrp_instance` block.
pub type InstanceName = String;
