"""prepare.py PHOTOS DATA writes the training and test sets, Feast's source and the pretrained weights into DATA.

PHOTOS has more than 40 photos, and a labels.csv with the columns file, class (from 0) and label. The weights come from
the Hugging Face Hub. The sellers are made up: each one mostly lists one kind of product.
"""

import os
import pathlib
import shutil
import sys
import tempfile

if len(sys.argv) != 3:
    sys.exit(__doc__)
photos, data = (pathlib.Path(arg).resolve() for arg in sys.argv[1:3])
os.environ.update(SHOP_DATA=str(data), HF_HUB_DISABLE_TELEMETRY="1")

import numpy as np
import pandas as pd
from feast import FeatureStore, RepoConfig
from huggingface_hub import hf_hub_download

import features

shutil.copytree(photos, data / "photos", dirs_exist_ok=True)
shutil.copyfile(hf_hub_download("timm/resnet18.a1_in1k", "model.safetensors"), data / "resnet18.safetensors")

now = pd.Timestamp.now(tz="UTC").floor("s")
random = np.random.default_rng(0)
shares = pd.DataFrame(random.dirichlet([0.3] * 3, 30), columns=["clothes", "shoes", "bags"], dtype="float32")
shares.assign(seller_id=shares.index + 1, time=now - pd.Timedelta(days=1)).to_parquet(data / "listings.parquet")

rows = pd.read_csv(photos / "labels.csv").rename(columns={"class": "target"}).assign(event_timestamp=now)
kinds = rows.label.map({"Sandal": "shoes", "Sneaker": "shoes", "Ankle boot": "shoes", "Bag": "bags"}).fillna("clothes")
rows["seller_id"] = [shares.sample(weights=kind, random_state=random).index[0] + 1 for kind in kinds]

# Feast's point-in-time join gives each photo the values that the gateway would have read at that time.
with tempfile.TemporaryDirectory() as tmp:
    store = FeatureStore(config=RepoConfig(
        project="shop", provider="local", registry=f"{tmp}/registry.db", offline_store="duckdb",
        online_store={"type": "sqlite", "path": f"{tmp}/online.db"}, entity_key_serialization_version=3))
    store.apply([features.seller, features.listings, features.products])
    pairs = rows[["seller_id", "event_timestamp"]].drop_duplicates()
    joined = store.get_historical_features(pairs, features.products, full_feature_names=True).to_df()
rows = rows.merge(joined, validate="many_to_one")
rows.head(40).to_csv(data / "test.csv", index=False)  # the training holds these out
rows.to_csv(data / "training.csv", index=False)
