"""Feast's definitions: what each seller of a marketplace has listed so far."""

import os
from datetime import timedelta

from feast import Entity, FeatureService, FeatureView, Field, FileSource, ValueType
from feast.data_format import ParquetFormat
from feast.types import Float32

seller = Entity(name="seller", join_keys=["seller_id"], value_type=ValueType.INT64)

listings = FeatureView(
    name="listings",
    entities=[seller],
    ttl=timedelta(days=3650),
    schema=[Field(name=name, dtype=Float32) for name in ("clothes", "shoes", "bags")],  # shares, from 0 to 1
    source=FileSource(name="listings", path=os.environ["SHOP_DATA"] + "/listings.parquet",
                      file_format=ParquetFormat(), timestamp_field="time"),
)

products = FeatureService(name="products", features=[listings])
