#!/usr/bin/env bash
# `tools/bare_root.sh make FOLDER PACKAGE ...` makes a root that has glibc 2.28, the libstdc++ of g++ 7, a shell, and these packages of
# conda-forge in FOLDER/env. `tools/bare_root.sh run FOLDER COMMAND ...` runs a command there, in FOLDER. It sees no other program or
# library of this machine, and no network. This needs bubblewrap, and x86-64.
#   CONDA   micromamba, mamba or conda (default: micromamba)
set -euo pipefail
action=$1 folder=$(realpath -m "$2")
shift 2
sysroot=$folder/env/x86_64-conda-linux-gnu/sysroot

case $action in
  make)
    create=("${CONDA:-micromamba}" create -q -y --override-channels -c conda-forge)
    "${create[@]}" -p "$folder/env" sysroot_linux-64=2.28 bash coreutils pip "$@"
    "${create[@]}" -p "$folder/old" --no-deps libstdcxx-ng=7.5 libgcc-ng=7.5
    mkdir -p "$folder/system" "$folder/tmp"
    ln -sf bash "$folder/env/bin/sh"
    # The tests end their processes by `setpriv --pdeathsig KILL --`, which conda-forge lacks. Here all end with the root.
    printf '#!/bin/sh\nshift 3\nexec "$@"\n' | install /dev/stdin "$folder/env/bin/setpriv"
    cp -a "$sysroot"/lib64/*.so* "$folder"/old/lib/lib{stdc++,gcc_s}.so.* "$folder/system"
    ;;
  run)
    exec bwrap --die-with-parent --unshare-pid --unshare-net --unshare-uts --hostname localhost --proc /proc --dev /dev --ro-bind /sys /sys \
      --bind "$folder/tmp" /tmp --bind "$folder" "$folder" --chdir "$folder" --ro-bind "$folder/system" /lib64 \
      --symlink "$folder/env/bin" /bin --symlink "$folder/env/bin" /usr/bin \
      --ro-bind /etc/passwd /etc/passwd --ro-bind /etc/hosts /etc/hosts \
      --clearenv --setenv HOME "$folder" --setenv LANG C.UTF-8 --setenv TERM dumb "$folder/env/bin/env" \
      PATH="$folder/env/bin" "$@"
    ;;
  *) echo "bare_root: expected make or run, got '$action'" >&2 && exit 2 ;;
esac
