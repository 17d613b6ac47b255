#!/usr/bin/env bash
# build.sh writes the guides to out/site-docs, as a site that loads nothing from other hosts. Run it in the repository's root.
set -euo pipefail

mermaid=11.6.0
mermaid_sha256=156e94d96fcd3c8dcbc9580b4f6db2bf145eefbb3ed833e4a2931be57cf9ee52
env=out/tools/site

tools/install/python/get.sh tools/generate/site/requirements.txt $env

# Only Mermaid's bundle is needed, not the packages that it depends on.
if [ ! -f $env/mermaid-$mermaid.done ]; then
	(
		cd $env
		npm pack --silent mermaid@$mermaid >/dev/null
		sha256sum --check --quiet <<<"$mermaid_sha256  mermaid-$mermaid.tgz"
		tar -xf mermaid-$mermaid.tgz --strip-components 2 package/dist/mermaid.min.js
		rm mermaid-$mermaid.tgz
		touch mermaid-$mermaid.done
	)
fi

$env/bin/python -B -m mkdocs build --config-file tools/generate/site/mkdocs.yml
echo "site: view it with python3 -m http.server -d out/site-docs"
