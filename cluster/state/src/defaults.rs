//! Stored forms leave out the fields that have their default value, so that older releases read the same bytes.

/// Whether `value` is its type's default, which serde then leaves out.
pub fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
