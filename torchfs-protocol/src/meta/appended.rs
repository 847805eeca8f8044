//! [`Appended`]: gives the encoding of an enum a further variant, under a number of its own.

use serde::de::value::EnumAccessDeserializer;
use serde::de::{DeserializeSeed, EnumAccess, IntoDeserializer, VariantAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::fmt;
use std::marker::PhantomData;

/// The variant number of the extended service's messages, and of the long forms of log entries and stored outcomes.
/// The enums before it must have fewer variants.
pub(crate) const EXTENDED_VARIANT: u32 = 64;

/// The payload of a variant or method that nothing sends. Those are numbered by their position, so they cannot be removed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Unused {}

/// A value of the enum `Base` with its own encoding, or a `New` as its variant `NUMBER`.
#[derive(Debug)]
pub(crate) enum Appended<Base, New, const NUMBER: u32 = EXTENDED_VARIANT> {
    Base(Base),
    New(New),
}

impl<Base: Serialize, New: Serialize, const NUMBER: u32> Serialize for Appended<Base, New, NUMBER> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Appended::Base(base) => base.serialize(serializer),
            Appended::New(new) => serializer.serialize_newtype_variant("Appended", NUMBER, "New", new),
        }
    }
}

impl<'de, Base: Deserialize<'de>, New: Deserialize<'de>, const NUMBER: u32> Deserialize<'de>
    for Appended<Base, New, NUMBER>
{
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_enum("Appended", &[], AppendedVisitor(PhantomData))
    }
}

struct AppendedVisitor<Base, New, const NUMBER: u32>(PhantomData<(Base, New)>);

impl<'de, Base: Deserialize<'de>, New: Deserialize<'de>, const NUMBER: u32> Visitor<'de>
    for AppendedVisitor<Base, New, NUMBER>
{
    type Value = Appended<Base, New, NUMBER>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an enum")
    }

    fn visit_enum<A: EnumAccess<'de>>(self, access: A) -> Result<Self::Value, A::Error> {
        let (variant, content) = access.variant::<u32>()?;
        if variant == NUMBER {
            return content.newtype_variant().map(Appended::New);
        }
        Base::deserialize(EnumAccessDeserializer::new(KnownVariant(variant, content))).map(Appended::Base)
    }
}

/// An enum whose variant number has already been read.
struct KnownVariant<A>(u32, A);

impl<'de, A: VariantAccess<'de>> EnumAccess<'de> for KnownVariant<A> {
    type Error = A::Error;
    type Variant = A;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, A), A::Error> {
        Ok((seed.deserialize(self.0.into_deserializer())?, self.1))
    }
}
