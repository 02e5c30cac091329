# Usage: commands.sh HOSTS REDIS-URL. The working directory must not contain "reports".
set -eu

mkdir reports
echo "from before" > reports/report-7
zkfence receiver file check reports
zkfence receiver file adopt reports report-7 --lock 4711c0ffee/reports/7 --token 1.0 --yes
zkfence receiver file show reports report-7 --json > shown.json
grep -q '"token": "2147483648"' shown.json
zkfence receiver redis deploy "$2"
ZKFENCE_ZK=$1 zkfence namespace adopt --id 4711c0ffee --above 7.41 --namespace /anew --wait 30 --yes

zkfence receiver file serve reports --listen 127.0.0.1:0 > served 2>&1 &
gateway=$!
trap 'kill $gateway' EXIT
until address=$(grep -o 'http://127.0.0.1:[0-9]*' served); do
    kill -0 $gateway
    sleep 0.1
done
ask() { curl -sS --fail-with-body "$@"; }
ask -H "Fencing-Token: 8" -X POST "$address/claim?resource=trial"
echo "the report" | ask -H "Fencing-Token: 8" -T - "$address/data?resource=trial"
ask -H "Fencing-Token: 8" "$address/data?resource=trial"
echo "an old one" | ask -H "Fencing-Token: 7" -T - "$address/data?resource=trial" > refused || test $? = 22
grep -q StaleToken refused
