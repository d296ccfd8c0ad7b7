"""Uses the locks of tilecloud-chain."""

# ruff: noqa: E402 - the rest of that package needs a database and a map renderer, so stubs must replace it first

import importlib.util
import sys
import threading
import types

package = types.ModuleType("tilecloud_chain")
package.__path__ = list(importlib.util.find_spec("tilecloud_chain").submodule_search_locations)
generate = types.ModuleType("tilecloud_chain.generate")
generate.Generate = object
sys.modules.update({"tilecloud_chain": package, "tilecloud_chain.generate": generate})

import redis
from tilecloud import Tile, TileCoord
from tilecloud_chain.internal_mapcache import RedisStore

url = sys.argv[1]
tile = Tile(TileCoord(1, 2, 3), data=b"pixels", content_type="image/png", metadata={"layer": "roads"})
store, other = RedisStore(url, "tiles", 60), RedisStore(url, "tiles", 60)
client, entered, order = redis.Redis.from_url(url), threading.Event(), []


def wait():
    entered.set()
    with other.lock(tile):
        order.append("second")


with store.lock(tile):
    assert len(client.get("tiles_roads_1_2_3_l")) == 22
    thread = threading.Thread(target=wait)
    thread.start()
    entered.wait()
    thread.join(0.5)
    order.append("first")
    store.put_one(tile)
thread.join()
assert order == ["first", "second"], order
assert client.get("tiles_roads_1_2_3_l") is None
found = store.get_one(Tile(TileCoord(1, 2, 3), metadata={"layer": "roads"}))
assert (found.data, found.content_type) == (b"pixels", "image/png")
