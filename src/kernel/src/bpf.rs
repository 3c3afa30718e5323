//! The opcodes and results of classic BPF socket filters.
//!
//! An instruction consists of the opcode, the number of instructions that a jump skips if its
//! comparison is true and if it is false, and the operand.

pub const LOAD_U8: u16 = 0x30;
pub const LOAD_U16: u16 = 0x28;
pub const LOAD_IP_HEADER_LEN: u16 = 0xb1;
pub const LOAD_U8_AFTER_IP_HEADER: u16 = 0x50;
pub const JUMP_IF_EQUAL: u16 = 0x15;
pub const JUMP_IF_SET: u16 = 0x45;
pub const RETURN: u16 = 0x06;

// A filter returns the number of bytes to keep.
pub const ACCEPT: u32 = u32::MAX;
pub const DROP: u32 = 0;
