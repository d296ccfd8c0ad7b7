# The Makefile's targets for other platforms. `make check` runs none of them.

test-free-threaded: .venv/.build .venvs/redlock-py/.installed # run the Python tests without the GIL; needs python3.14t
	rm -rf target/free-threaded
	$(UV) venv --quiet --clear --python 3.14t .venvs/free-threaded
	$(BIN)/maturin build --locked --quiet --interpreter .venvs/free-threaded/bin/python --out target/free-threaded
	$(INSTALL) --python .venvs/free-threaded --group test-core target/free-threaded/*.whl
	PYTHON_GIL=0 .venvs/free-threaded/bin/python -m pytest $(PARALLEL) -m 'not check'

test-windows: .venv/.build .venv/.test # test the Windows wheel under Wine; needs micromamba, and runs apt-get install
	.ci/windows

test-musl: $(TESTABLE) # test the engine on Linux with musl; runs apt-get install
	.ci/musl

# Cross builds link with zig and use Rust standard libraries from conda-forge, so the next two targets need micromamba.
CROSS := PATH="$(CURDIR)/.venvs/cross/rust/bin:$(CURDIR)/.venvs/cross/bin:$$PATH" CARGO_TARGET_DIR=target/cross

test-arm64: .venvs/cross/rust .venv/.test # test the Linux arm64 wheel under Debian's QEMU
	rm -rf target/arm64
	$(CROSS) maturin build --locked --quiet --zig --target aarch64-unknown-linux-gnu --compatibility manylinux_2_28 --out target/arm64
	.ci/arm64

lint-macos: .venvs/cross/rust # lint for macOS and cross-build a wheel, without running it
	$(CROSS) cargo-zigbuild clippy --locked --quiet --target aarch64-apple-darwin --all-targets --features python -- -D warnings
	$(CROSS) maturin build --locked --quiet --zig --target aarch64-apple-darwin --out target/macos

.venvs/cross/rust: .venvs/cross/.installed
	micromamba create --quiet --yes --prefix $(CURDIR)/$@ --channel conda-forge --no-deps rust=1.94.0 \
		rust-std-{x86_64-unknown-linux-gnu,aarch64-unknown-linux-gnu,aarch64-apple-darwin}=1.94.0
