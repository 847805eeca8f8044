//! [`variants`]: values of a type that together have every variant of every enum in it. It finds them through
//! `Deserialize`, so no list can be incomplete.

use serde::de::value::Error;
use serde::de::{
    DeserializeOwned, DeserializeSeed, EnumAccess, Error as _, IntoDeserializer, MapAccess, SeqAccess, VariantAccess,
    Visitor,
};
use serde::{Deserializer, forward_to_deserialize_any};
use std::any::type_name;
use std::collections::{BTreeSet, VecDeque};

/// How many numbers are tried for an enum whose decoder names no variants. Extended messages have the number 64.
const UNNAMED_VARIANTS: usize = 65;

/// Returns a value for each variant of each enum in `T`, once outside of a list and once inside. Options have a value,
/// and lists one item. Prints the named variants that refuse the generated fields.
pub fn variants<T: DeserializeOwned>() -> Vec<T> {
    let mut values = Vec::new();
    let mut explored = BTreeSet::new();
    let mut pending: VecDeque<Vec<u32>> = VecDeque::from([Vec::new()]);
    while let Some(choices) = pending.pop_front() {
        let mut generator = ValueGenerator { choices: &choices, enums: Vec::new(), numbers: 0, is_in_list: false };
        match T::deserialize(&mut generator) {
            Ok(value) => values.push(value),
            Err(error) => {
                if let Some(last) = generator.enums.last().filter(|last| !last.variants.is_empty()) {
                    println!("no value after variant {} of {}: {error}", last.chosen, last.visitor);
                }
                // The first variant may be unused, and must not hide the others.
                if !choices.is_empty() {
                    continue;
                }
            }
        }

        let mut before = Vec::new();
        for visit in generator.enums {
            if explored.insert((visit.visitor, visit.is_in_list)) {
                let count = if visit.variants.is_empty() { UNNAMED_VARIANTS } else { visit.variants.len() };
                pending.extend((1..count as u32).map(|variant| [&before[..], &[variant]].concat()));
            }
            before.push(visit.chosen);
        }
    }
    values
}

/// An enum that a decoder has requested.
struct EnumVisit {
    /// The type of its visitor, which also tells `Result<A, E>` from `Result<B, E>`.
    visitor: &'static str,
    variants: &'static [&'static str],
    chosen: u32,
    is_in_list: bool,
}

/// Generates what a decoder requests.
struct ValueGenerator<'a> {
    /// The variants of the first enums. Later ones get their first variant.
    choices: &'a [u32],
    enums: Vec<EnumVisit>,
    numbers: usize,
    is_in_list: bool,
}

impl ValueGenerator<'_> {
    /// Neighbours differ. From 128 on, postcard encodes a byte unlike wider integers.
    fn number(&mut self) -> u8 {
        self.numbers += 1;
        128 + (self.numbers % 128) as u8
    }
}

impl<'de> Deserializer<'de> for &mut ValueGenerator<'_> {
    type Error = Error;

    forward_to_deserialize_any!(i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char identifier ignored_any);

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_u8(self.number())
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_bool(self.number() % 2 == 1)
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_str(&format!("t{}", self.number()))
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_str(visitor)
    }

    /// As many as a hash has.
    fn deserialize_bytes<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_bytes(&[self.number(); 32])
    }

    fn deserialize_byte_buf<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_bytes(visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_some(self)
    }

    fn deserialize_unit<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_unit()
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(self, _: &str, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_unit()
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &str, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let was_in_list = std::mem::replace(&mut self.is_in_list, true);
        let list = visitor.visit_seq(GeneratedItems { generator: self, left: 1 });
        self.is_in_list = was_in_list;
        list
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_map(GeneratedItems { generator: self, left: 1 })
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, length: usize, visitor: V) -> Result<V::Value, Error> {
        if length == usize::MAX {
            return Err(Error::custom("a tuple without a length"));
        }
        visitor.visit_seq(GeneratedItems { generator: self, left: length })
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(self, _: &str, length: usize, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_tuple(length, visitor)
    }

    fn deserialize_struct<V: Visitor<'de>>(self, _: &str, fields: &[&str], visitor: V) -> Result<V::Value, Error> {
        self.deserialize_tuple(fields.len(), visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        let chosen = self.choices.get(self.enums.len()).copied().unwrap_or(0);
        self.enums.push(EnumVisit { visitor: type_name::<V>(), variants, chosen, is_in_list: self.is_in_list });
        visitor.visit_enum(ChosenVariant { generator: self, number: chosen })
    }

    fn is_human_readable(&self) -> bool {
        false
    }
}

/// The items of a list, a map, a tuple or a struct.
struct GeneratedItems<'a, 'b> {
    generator: &'a mut ValueGenerator<'b>,
    left: usize,
}

impl<'de> SeqAccess<'de> for GeneratedItems<'_, '_> {
    type Error = Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, Error> {
        if self.left == 0 {
            return Ok(None);
        }
        self.left -= 1;
        seed.deserialize(&mut *self.generator).map(Some)
    }
}

impl<'de> MapAccess<'de> for GeneratedItems<'_, '_> {
    type Error = Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, Error> {
        self.next_element_seed(seed)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Error> {
        seed.deserialize(&mut *self.generator)
    }
}

struct ChosenVariant<'a, 'b> {
    generator: &'a mut ValueGenerator<'b>,
    number: u32,
}

impl<'de> EnumAccess<'de> for ChosenVariant<'_, '_> {
    type Error = Error;
    type Variant = Self;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self), Error> {
        Ok((seed.deserialize(self.number.into_deserializer())?, self))
    }
}

impl<'de> VariantAccess<'de> for ChosenVariant<'_, '_> {
    type Error = Error;

    fn unit_variant(self) -> Result<(), Error> {
        Ok(())
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, Error> {
        seed.deserialize(self.generator)
    }

    fn tuple_variant<V: Visitor<'de>>(self, length: usize, visitor: V) -> Result<V::Value, Error> {
        self.generator.deserialize_tuple(length, visitor)
    }

    fn struct_variant<V: Visitor<'de>>(self, fields: &[&str], visitor: V) -> Result<V::Value, Error> {
        self.generator.deserialize_tuple(fields.len(), visitor)
    }
}
