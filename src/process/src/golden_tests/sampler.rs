//! Generates values of a type from its `Deserialize` implementation, so that no field or variant
//! can be forgotten.

use hamesh_state::codec::with_version;
use serde::de::value::{Error, U32Deserializer};
use serde::de::{
    DeserializeOwned, DeserializeSeed, EnumAccess, MapAccess, SeqAccess, VariantAccess, Visitor,
};
use serde::{Deserializer, de};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// The name of an enum and of its first variant. Several enums are named `Request`.
type EnumId = (&'static str, &'static str);

/// Returns values that together contain every variant that `version` has of every enum in `T`. Each
/// comes with a description of its layout. Options and collections have one element, and
/// neighbouring numbers differ.
pub fn samples<T: DeserializeOwned>(version: u8) -> Vec<(String, T)> {
    let mut samples = Vec::new();
    let mut known_enums = BTreeSet::new();
    let mut pending = VecDeque::from([BTreeMap::new()]);

    while let Some(choices) = pending.pop_front() {
        let mut sampler = Sampler {
            choices,
            ..Sampler::default()
        };
        let value = match with_version(version, || T::deserialize(&mut sampler)) {
            Ok(value) => value,
            Err(error) if error.to_string().starts_with("needs format level") => continue,
            Err(error) => {
                panic!(
                    "cannot generate the field `{}` of {}: {error}",
                    sampler.field,
                    std::any::type_name::<T>()
                )
            }
        };

        // This value has the first variant of each new enum. Queue a value for each of the others.
        for (id, variant_count) in sampler.enums {
            let is_new = known_enums.insert(id);
            if !is_new {
                continue;
            }

            for variant in 1..variant_count {
                let mut choices = sampler.choices.clone();
                choices.insert(id, variant);
                pending.push_back(choices);
            }
        }

        samples.push((sampler.layout, value));
    }
    samples
}

#[derive(Default)]
struct Sampler {
    /// The variant to use for each enum. The default is the first.
    choices: BTreeMap<EnumId, usize>,
    /// The enums in the value, with their numbers of variants.
    enums: Vec<(EnumId, usize)>,
    /// The name of the most recently entered struct. It distinguishes fields with the same name.
    structure: &'static str,
    /// The innermost field name.
    field: &'static str,
    counter: u8,
    /// The layout of the value that was generated last.
    layout: String,
}

impl Sampler {
    /// Returns a number from 1 to 32, which is also valid as a prefix length.
    fn next_number(&mut self, layout: &str) -> u8 {
        self.layout = layout.to_owned();
        self.counter = self.counter % 32 + 1;
        self.counter
    }

    /// Generates one element for each name. Returns the layouts of those that are present in this
    /// version.
    fn elements<'de, V: Visitor<'de>>(
        &mut self,
        names: &[&'static str],
        visitor: V,
    ) -> Result<(V::Value, Vec<String>), Error> {
        let mut elements = Elements {
            sampler: self,
            names,
            layouts: Vec::new(),
        };
        Ok((visitor.visit_seq(&mut elements)?, elements.layouts))
    }
}

macro_rules! numbers {
    ($($method:ident $visit:ident $type:ident $factor:literal;)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            visitor.$visit($type::from(self.next_number(stringify!($type))) * $factor)
        }
    )*};
}

impl<'de> Deserializer<'de> for &mut Sampler {
    type Error = Error;

    // The larger numbers need several bytes.
    numbers! {
        deserialize_u8 visit_u8 u8 1;
        deserialize_u16 visit_u16 u16 100;
        deserialize_u32 visit_u32 u32 100;
        deserialize_u64 visit_u64 u64 10_000;
        deserialize_u128 visit_u128 u128 10_000;
        deserialize_i16 visit_i16 i16 100;
        deserialize_i32 visit_i32 i32 100;
        deserialize_i64 visit_i64 i64 10_000;
        deserialize_f64 visit_f64 f64 0.5;
    }

    serde::forward_to_deserialize_any!(i8 i128 f32 char bytes byte_buf identifier ignored_any);

    /// serde calls this for an enum with an untagged variant, and passes no list of the variants.
    /// Each such field therefore gets one fixed value.
    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.next_number("str");
        match (self.structure, self.field) {
            ("Problem" | "Event", "code" | "subcode") => visitor.visit_str("unknown"),
            ("TrackStatus", "state") => visitor.visit_str("up"),
            (_, "state") => visitor.visit_str("MASTER"),
            _ => Err(de::Error::custom("the sampler does not support this type")),
        }
    }

    fn is_human_readable(&self) -> bool {
        false
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_bool(self.next_number("bool") % 2 == 1)
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let number = self.next_number("str");
        // Some types are parsed from a string.
        visitor.visit_string(match self.field {
            "advertise" | "address" => format!("lb{number}.example.com:7112"),
            "time" | "created" | "since" | "last_seen" => format!("2030-01-01T00:00:{number:02}Z"),
            _ => format!("s{number}"),
        })
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_str(visitor)
    }

    fn deserialize_unit<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_unit()
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_unit()
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let value = visitor.visit_some(&mut *self)?;
        self.layout.push('?');
        Ok(value)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let (value, layouts) = self.elements(&[""], visitor)?;
        self.layout = format!("[{}]", layouts.concat());
        Ok(value)
    }

    fn deserialize_tuple<V: Visitor<'de>>(
        self,
        length: usize,
        visitor: V,
    ) -> Result<V::Value, Error> {
        let (value, layouts) = self.elements(&vec![""; length], visitor)?;
        let is_array = length > 2 && layouts.iter().all(|layout| *layout == layouts[0]);
        self.layout = if is_array {
            format!("[{}; {length}]", layouts[0])
        } else {
            format!("({})", layouts.join(", "))
        };
        Ok(value)
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        length: usize,
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.deserialize_tuple(length, visitor)
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let mut entry = Elements {
            sampler: &mut *self,
            names: &["", ""],
            layouts: Vec::new(),
        };
        let value = visitor.visit_map(&mut entry)?;
        self.layout = format!("[{}]", entry.layouts.join(" => "));
        Ok(value)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.structure = name;
        let (value, layouts) = self.elements(fields, visitor)?;
        self.layout = format!("{{{}}}", layouts.join(", "));
        Ok(value)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        let id = (name, variants[0]);
        self.enums.push((id, variants.len()));
        let index = self.choices.get(&id).copied().unwrap_or(0);
        let value = visitor.visit_enum(Variant {
            sampler: &mut *self,
            index,
        })?;
        self.layout = format!("{} {}", variants[index], self.layout)
            .trim_end()
            .to_owned();
        Ok(value)
    }
}

struct Elements<'a> {
    sampler: &'a mut Sampler,
    /// The remaining field names. They are empty outside a struct.
    names: &'a [&'static str],
    layouts: Vec<String>,
}

impl<'de> SeqAccess<'de> for Elements<'_> {
    type Error = Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Error> {
        let Some(&name) = self.names.split_off_first() else {
            return Ok(None);
        };
        if !name.is_empty() {
            self.sampler.field = name;
        }
        let value = seed.deserialize(&mut *self.sampler)?;
        match std::mem::take(&mut self.sampler.layout) {
            layout if layout.is_empty() => {}
            layout if name.is_empty() => self.layouts.push(layout),
            layout => self.layouts.push(format!("{name}: {layout}")),
        }
        Ok(Some(value))
    }
}

impl<'de> MapAccess<'de> for Elements<'_> {
    type Error = Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Error> {
        self.next_element_seed(seed)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Error> {
        Ok(self.next_element_seed(seed)?.expect("each key has a value"))
    }
}

struct Variant<'a> {
    sampler: &'a mut Sampler,
    index: usize,
}

impl<'de> EnumAccess<'de> for Variant<'_> {
    type Error = Error;
    type Variant = Self;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self), Error> {
        let index = U32Deserializer::<Error>::new(self.index.try_into().unwrap());
        Ok((seed.deserialize(index)?, self))
    }
}

impl<'de> VariantAccess<'de> for Variant<'_> {
    type Error = Error;

    fn unit_variant(self) -> Result<(), Error> {
        Ok(())
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, Error> {
        seed.deserialize(self.sampler)
    }

    fn tuple_variant<V: Visitor<'de>>(self, length: usize, visitor: V) -> Result<V::Value, Error> {
        self.sampler.deserialize_tuple(length, visitor)
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        self.sampler.deserialize_struct("", fields, visitor)
    }
}

#[test]
fn samples_cover_the_nested_variants_of_a_version() {
    use hamesh_state::codec::Since;

    #[derive(Debug, PartialEq, serde::Deserialize)]
    enum Outer {
        Empty,
        Nested {
            #[serde(with = "Since::<2>")]
            added: u8,
            result: Option<Result<u8, String>>,
        },
        Added(#[serde(deserialize_with = "Since::<2>::require")] bool),
    }
    let layouts = |version| {
        samples::<Outer>(version)
            .into_iter()
            .map(|(layout, _)| layout)
            .collect::<Vec<_>>()
    };
    assert_eq!(
        layouts(1),
        [
            "Empty",
            "Nested {result: Ok u8?}",
            "Nested {result: Err str?}"
        ]
    );
    assert_eq!(
        layouts(2)[1..3],
        ["Nested {added: u8, result: Ok u8?}", "Added bool"]
    );
}
