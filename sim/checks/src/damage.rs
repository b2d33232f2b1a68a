//! Damage that passes every checksum.
//!
//! The injector adds a large, recognizable number to a value. Statements read it and compute with
//! it, and the engines and nodes treat it like any other value. The checks can still recover the
//! value that a row would have had, so they stay in force in a run with damage.

use bytes::Bytes;
use quorate_node::engine::ContentHash;
use quorate_node::engine::memory::{self, MemoryEngine};
use quorate_node::sql::{Reply, Value};

/// The workloads' values, positive or negative, have fewer bits than this.
const VALUE_BITS: u32 = 43;
/// The bits above those, which tell one damage from another.
const SERIAL_BITS: u32 = 5;
/// The remaining bits of a damaged value.
const TAG: i64 = 0x5a5b;

/// Damages a value. Copies whose damage has different `serial` numbers differ from each other.
pub fn inflict(value: &mut Value, serial: u64) {
    remove(value);
    if let Value::Integer(number) = value {
        *number +=
            ((TAG << SERIAL_BITS) + (serial % (1 << SERIAL_BITS)).cast_signed()) << VALUE_BITS;
    }
}

/// Takes the damage out of a value, and returns whether it had any.
pub(crate) fn remove(value: &mut Value) -> bool {
    let Value::Integer(number) = value else { return false };
    let upper = number.wrapping_add(1 << (VALUE_BITS - 1)) >> VALUE_BITS;
    let is_damaged = upper >> SERIAL_BITS == TAG;
    if is_damaged {
        *number -= upper << VALUE_BITS;
    }
    is_damaged
}

/// Takes the damage out of the rows of a reply, and returns whether they had any.
pub fn remove_from_reply(reply: &mut Reply) -> bool {
    let (Reply::Done { rows, .. } | Reply::Began { rows, .. } | Reply::Stepped { rows }) = reply
    else {
        return false;
    };
    let values = rows.iter_mut().flat_map(|rows| &mut rows.rows).flatten();
    values.fold(false, |found, value| remove(value) | found)
}

/// The effects that an intact owner would have produced, unless they are the same.
pub(crate) fn remove_from_effects(effects: &Bytes) -> Option<Bytes> {
    memory::change_effects(effects, remove)
}

/// The content that a copy would have without its damage.
pub fn without(copy: &MemoryEngine) -> MemoryEngine {
    let mut intact = copy.clone();
    intact.change_values(|_, _, value| _ = remove(value));
    intact
}

/// Whether a copy has a damaged value.
pub fn affects(copy: &MemoryEngine) -> bool {
    copy.values().any(|value| matches!(value, Value::Integer(_)) && remove(&mut value.clone()))
}

/// The hash that a copy would have without its damage.
pub fn intact_hash(copy: &MemoryEngine) -> ContentHash {
    if affects(copy) { without(copy).hash() } else { copy.hash() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn damage_survives_arithmetic_and_can_be_removed() {
        for original in [0, -1, 100, -100_000, (1 << 40) + 7] {
            let mut value = Value::Integer(original);
            assert!(!remove(&mut value));
            inflict(&mut value, 31);
            let Value::Integer(damaged) = value else { unreachable!() };
            let mut value = Value::Integer(damaged - 9);
            assert!(remove(&mut value));
            assert_eq!(value, Value::Integer(original - 9));
        }
    }
}
