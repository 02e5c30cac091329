READ = "SELECT balance FROM accounts WHERE name = %s"
FIND = "SELECT 1 FROM finished WHERE account = %s AND job = %s"
SAVE = """INSERT INTO accounts VALUES (%s, %s)
    ON CONFLICT (name) DO UPDATE SET balance = excluded.balance"""


def credit(store, grant, job_id, account, amount):
    with store.transaction(grant.lock_name, grant) as db:  # claims
        [balance] = db.execute(READ, [account]).fetchone() or [0]
        if db.execute(FIND, [account, job_id]).fetchone():
            return balance
    balance += amount  # do slow work here
    with store.transaction(grant.lock_name, grant) as db:
        db.execute(SAVE, [account, balance])
        db.execute("INSERT INTO finished VALUES (%s, %s)", [account, job_id])
    return balance
